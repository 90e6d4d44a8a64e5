# Copies a published release to the registries that repository variables enable. Every job skips what is already
# published, so you can run this workflow again on the release's tag. See RELEASING.md.
name: publish
on:
  release:
    types: [published]
  workflow_dispatch:

permissions: {}

concurrency: publish-${{ github.ref }}

jobs:
  crates:
    if: vars.PUBLISH_CRATES == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    environment: release
    permissions:
      contents: read
      id-token: write # Authenticate as a trusted publisher.
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false, fetch-depth: 0 }
      - run: .github/scripts/check-published
        env:
          GH_TOKEN: ${{ github.token }}
      - run: .github/scripts/install-rust
      - uses: rust-lang/crates-io-auth-action@c6f97d42243bad5fab37ca0427f495c86d5b1a18 # v1.0.5
        id: auth
      - run: .github/scripts/publish-crates "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
        env:
          CARGO_REGISTRY_TOKEN: ${{ steps.auth.outputs.token }}

  wheels:
    if: vars.PUBLISH_WHEELS == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: release
    permissions:
      attestations: read # Verify the provenance.
      contents: read
      id-token: write # Authenticate as a trusted publisher.
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/check-published
        env:
          GH_TOKEN: ${{ github.token }}
      - run: .github/scripts/download-release '*.whl'
        env:
          GH_TOKEN: ${{ github.token }}
      # The index ignores the upload of a file that it already has.
      - run: pipx run --spec uv==0.13.15 uv publish --trusted-publishing always target/release-artifacts/*.whl

  image:
    if: vars.PUBLISH_IMAGE == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: release
    permissions:
      attestations: read # Verify the provenance.
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/check-published
        env:
          GH_TOKEN: ${{ github.token }}
      - run: .github/scripts/download-release '*.image.tar'
        env:
          GH_TOKEN: ${{ github.token }}
      - run: .github/scripts/publish-image
        env:
          IMAGE: ${{ vars.IMAGE }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN }}
          REGISTRY_USER: ${{ vars.REGISTRY_USER }}
