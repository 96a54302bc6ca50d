name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:  # from release.yml

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97  # v7.0.0
        with:
          python-version: "3.15"
      - run: make check docs

  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-latest]  # ARM has no local reads, so every read is a query
        include:
          - os: ubuntu-24.04  # only this image has the other programs that tests need: Chromium and kubectl
            skips: --strict-skips
    runs-on: ${{ matrix.os }}
    continue-on-error: ${{ matrix.os == 'macos-latest' }}  # macOS is for development, and must not block a release
    timeout-minutes: 75  # `continue-on-error` does not cover this timeout, so the steps have shorter ones
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0  # the compatibility tests run earlier releases from the history
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97  # v7.0.0
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: requirements-dev.lock
      - name: Install the programs that tests need
        if: runner.os == 'Linux'
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends etcd-server prometheus redis-server strace
      - name: Install the programs that tests need
        if: runner.os == 'macOS'
        run: brew install redis
      - uses: actions/setup-node@2028fbc5c25fe9cf00d9f06a71cc4710d4507903  # v6.0.0
        if: matrix.skips
        with:
          node-version: "26"
      - run: make docs  # for the tests of the site's search
        if: matrix.skips
      - run: make test ARGS=${{ matrix.skips }}
        timeout-minutes: 15
      - run: make test-long ARGS=${{ matrix.skips }}
        timeout-minutes: 45

  # Experimental: these tests have passed under Wine (`make windows`), but have not yet run on Windows itself.
  windows:
    runs-on: windows-latest
    continue-on-error: true
    timeout-minutes: 60
    steps:
      - run: git config --global core.symlinks true  # the package links to the runbooks in the manual
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97  # v7.0.0
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: requirements-dev.lock
      # One command per step, because PowerShell reports only the exit status of a step's last command.
      - run: python -m pip install -r requirements-dev.lock
      - run: python -m pip install --no-deps --no-build-isolation -e .
      - run: python -m pytest -q --numprocesses 4 --dist worksteal -m "not long or windows"
        timeout-minutes: 45  # `continue-on-error` does not cover the timeout of the job
