# Checks that the simulator still finds every bug that is inserted on purpose. Without this, a change could make one of its
# checks blind, and all seeds would still pass.
name: Canaries

on:
  schedule:
    - cron: "7 5 * * 0"
  workflow_dispatch:
  workflow_call:  # from release.yml

permissions:
  contents: read

jobs:
  canaries:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97  # v7.0.0
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: requirements-dev.lock
      - run: make canaries
