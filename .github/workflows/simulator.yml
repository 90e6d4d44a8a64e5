# Runs new simulator seeds, and checks that the simulator still finds the planted bugs. Both take too long to run on every
# change.
name: simulator
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/install-rust
      - run: cargo xtask sim --seeds 5000 --from "$((1000000 + 5000 * GITHUB_RUN_NUMBER))"

  planted:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - run: .github/scripts/install-rust
      - run: cargo xtask sim --planted
