# Builds and tests a tagged version, and creates a draft release. It publishes nothing. See RELEASING.md.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency: release-${{ github.ref }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/check-tag "$GITHUB_REF_NAME"
      - run: ': "${MAINTAINER:?set the repository variable MAINTAINER; see RELEASING.md}"'
        env:
          MAINTAINER: ${{ vars.MAINTAINER }}

  ci:
    needs: check
    # actionlint rejects the `$/` syntax that zizmor suggests.
    uses: ./.github/workflows/ci.yml # zizmor: ignore[self-repository]

  crates:
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/install-rust
      - run: cargo publish --workspace --locked --dry-run

  # This job uses no cache, so that no other run can affect its files.
  build:
    needs: check
    strategy:
      matrix:
        include:
          - { name: linux, runner: ubuntu-24.04 }
          - { name: macos, runner: macos-15, target: aarch64-apple-darwin }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    # The test jobs run third-party software, which could replace an artifact under the same name, but not under its ID.
    outputs:
      linux: ${{ matrix.name == 'linux' && steps.upload.outputs.artifact-id || '' }}
      macos: ${{ matrix.name == 'macos' && steps.upload.outputs.artifact-id || '' }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/install-rust
      - run: .github/scripts/install-bolt
        if: matrix.name == 'linux'
      - run: >-
          cargo xtask release --homepage "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" --maintainer "$MAINTAINER"
          ${TARGET:+--target "$TARGET"} ${IMAGE:+--image "$IMAGE"}
        env:
          IMAGE: ${{ vars.IMAGE }}
          MAINTAINER: ${{ vars.MAINTAINER }}
          TARGET: ${{ matrix.target }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        id: upload
        with:
          name: ${{ matrix.name }}
          path: target/release-artifacts
          if-no-files-found: error
          overwrite: true

  test-linux:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-musl }
          - { runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-musl }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { artifact-ids: "${{ needs.build.outputs.linux }}", path: target/release-artifacts }
      - run: .github/scripts/install-rust
      - run: .github/scripts/prepare-ubuntu lintian
      - run: .ci/setup
      - run: cargo xtask release --test --target "$TARGET"
        env:
          TARGET: ${{ matrix.target }}
      - run: .github/scripts/test-debian
      - run: .github/scripts/test-docker
      - run: .github/scripts/test-kind

  test-macos:
    needs: build
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { artifact-ids: "${{ needs.build.outputs.macos }}", path: target/release-artifacts }
      - run: .github/scripts/install-rust
      - run: brew install redis
      - run: cargo xtask release --test --target aarch64-apple-darwin
      - run: tar -xzf target/release-artifacts/*-apple-darwin.tar.gz -C target
      - run: .github/scripts/test-dev target/gramme-*-apple-darwin/gramme

  test-upgrade:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false, fetch-depth: 0 }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { artifact-ids: "${{ needs.build.outputs.linux }}", path: target/release-artifacts }
      - run: .github/scripts/install-rust
      - run: .github/scripts/test-upgrade
        env:
          GH_TOKEN: ${{ github.token }}

  draft:
    needs: [build, ci, crates, test-linux, test-macos, test-upgrade]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write # Store the provenance.
      contents: write # Create the release.
      id-token: write # Sign the provenance.
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      # Without an ID, a download would take all artifacts.
      - run: test -n "$LINUX" && test -n "$MACOS"
        env:
          LINUX: ${{ needs.build.outputs.linux }}
          MACOS: ${{ needs.build.outputs.macos }}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { artifact-ids: "${{ needs.build.outputs.linux }}", path: target/release-artifacts }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { artifact-ids: "${{ needs.build.outputs.macos }}", path: target/macos }
      - run: .github/scripts/collect-artifacts target/macos
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-path: target/release-artifacts/*
      - run: .github/scripts/create-draft
        env:
          GH_TOKEN: ${{ github.token }}
