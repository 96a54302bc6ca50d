# Publishes a tagged release on PyPI. "A release" in CONTRIBUTING.md lists what the owner must set up first.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the compatibility tests run earlier releases from the history
      - uses: actions/setup-python@v7
        with:
          python-version: "3.11"
      - run: make release ARGS="--tag $GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v6
        with:
          name: packages
          path: |  # without the release notes, which PyPI would refuse
            dist/*.whl
            dist/*.tar.gz
          if-no-files-found: error

  # A job of its own, so that the tests and their dependencies have no right to publish.
  publish:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write  # PyPI trusts the identity of this workflow, so the repository stores no token
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: packages
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
