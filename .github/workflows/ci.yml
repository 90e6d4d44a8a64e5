name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false, fetch-depth: 0 }
      - run: .github/scripts/install-rust
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            ~/.cargo/registry
            target
          key: ${{ runner.os }}-${{ hashFiles('Cargo.toml', 'Cargo.lock', '.ci/*') }}
      - run: .github/scripts/prepare-ubuntu
      - run: .ci/run

  # The archives are compiled outside the workspace, so they can share little with the builds of `.ci/run`.
  crates:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/install-rust
      - run: cargo xtask archives

  # The release workflow runs lintian, because it needs the packages.
  validators:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/install-rust
      - run: .github/scripts/prepare-ubuntu age redis-tools
      - name: Install micromamba
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/mamba" --override-channels --channel conda-forge micromamba=2.9.0
          sudo ln -s "$RUNNER_TEMP/mamba/bin/micromamba" /usr/local/bin
      - run: cargo xtask validate
      - run: cargo xtask cluster --s3

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/install-rust
      - run: brew install redis
      - run: cargo build --locked --package gramme-node
      - run: .github/scripts/test-dev target/debug/gramme
      # The default limit on open files is too low for tests that run in parallel.
      - run: ulimit -n 10240 && cargo xtask test --full
