# Checks that the simulator still finds the planted bugs. It takes too long to run on every change.
name: planted bugs
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  planted:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask sim --planted
