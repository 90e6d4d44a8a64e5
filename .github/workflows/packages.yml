# Checks that the release artifacts still build and run. It takes too long to run on every change.
name: packages
on:
  schedule:
    - cron: "17 3 * * 2"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/install-rust
      - run: .github/scripts/prepare-ubuntu lintian qemu-user
      - run: .github/scripts/install-bolt
      - run: .ci/setup
      - run: cargo xtask release --maintainer 'Gramme CI <ci@gramme.invalid>'
      - run: cargo xtask release --test
