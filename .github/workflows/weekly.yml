# A release does not wait for these jobs: coverage has no threshold, and the suites of other projects are not pinned.
name: Weekly

on:
  schedule:
    - cron: "43 4 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  coverage:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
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
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends etcd-server prometheus redis-server strace
      - run: make coverage

  judges:
    runs-on: ubuntu-24.04
    container:
      image: python:3.15-bookworm  # the tests follow the guide to Patroni, which uses Debian 12's PostgreSQL 15
      options: --init  # reaps the children of the processes that tests kill
    timeout-minutes: 180  # more than twice the usual time on two cores
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
      - name: Install the programs that tests need
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends etcd-client etcd-server postgresql redis-server
      - run: make judges ARGS=--strict-skips
