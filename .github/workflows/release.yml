# Publishes a tagged release on PyPI and GitHub. "A release" in CONTRIBUTING.md lists what the owner must set up first.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  # These workflows run again here, because their earlier runs may have tested other commits.
  ci:
    uses: ./.github/workflows/ci.yml

  nightly:
    uses: ./.github/workflows/nightly.yml

  canaries:
    uses: ./.github/workflows/canaries.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0  # the compatibility tests run earlier releases from the history
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97  # v7.0.0
        with:
          python-version: "3.15"
      - run: make release ARGS="--tag $GITHUB_REF_NAME"
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f  # v6.0.0
        with:
          name: packages
          path: |  # without the release notes, which PyPI would refuse
            dist/*.whl
            dist/*.tar.gz
          if-no-files-found: error
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f  # v6.0.0
        with:
          name: notes
          path: dist/*.md
          if-no-files-found: error

  # A job of its own, so that the tests and their dependencies have no right to publish.
  publish:
    needs: [ci, nightly, canaries, build]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write  # PyPI trusts the identity of this workflow, so the repository stores no token
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131  # v7.0.0
        with:
          name: packages
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  # A job of its own, so that it can be repeated after a failure: PyPI accepts each version only once.
  notes:
    needs: publish
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write  # to create the release on GitHub
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131  # v7.0.0
        with:
          pattern: "{packages,notes}"
          merge-multiple: true
          path: dist
      - name: Publish the release notes and the archives on GitHub
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          version=${GITHUB_REF_NAME#v}
          [[ $version =~ (a|b|rc|dev)[0-9] ]] && is_prerelease=true || is_prerelease=false
          gh release create "$GITHUB_REF_NAME" dist/*.whl dist/*.tar.gz --verify-tag --prerelease="$is_prerelease" \
            --title "Copycat $version" --notes-file "dist/copycat_raft-$version.md"
