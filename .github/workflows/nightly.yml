name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the compatibility tests run earlier releases from the history
      - uses: actions/setup-python@v7
        with:
          python-version: |  # the last one is the default, and `make versions` finds the others
            3.15
            3.14
            3.13
            3.12
            3.11
          cache: pip
          cache-dependency-path: requirements-dev.lock
      - uses: mamba-org/setup-micromamba@v2  # it installs Windows Python
      - name: Install Wine, and the servers that tests compare Copycat with
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends etcd-server redis-server wine wine64
      - run: make nightly
