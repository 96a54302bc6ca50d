# Simulates new seeds every night. A release does not wait for this workflow: whether a tag is published must depend on
# its commit, and not on the date.
name: Seeds

on:
  schedule:
    - cron: "29 3 * * *"  # far from midnight, so that a late start does not take the next day's seeds
  workflow_dispatch:

permissions:
  contents: read

jobs:
  simulate:
    runs-on: ubuntu-24.04
    timeout-minutes: 150  # a seed takes about 13 s of CPU on a slow core, and the runner has four
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1  # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97  # v7.0.0
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: requirements-dev.lock
      - run: python -m pip install -r requirements-dev.lock
      - run: python -m pip install --no-deps --no-build-isolation -e .
      - name: Simulate the seeds that begin with today's date
        run: |
          set -o pipefail
          command="copycat simulate --seed $(date -u +%Y%m%d)000 --seeds 1000"
          repeat="To repeat this run, use Python 3.15: git checkout $GITHUB_SHA && $command"
          echo "$repeat"  # also beforehand, in case the job times out
          if ! $command | tee seeds.log; then
            { echo "$repeat"; grep -E 'run it again|too little happened' seeds.log; } | tee -a "$GITHUB_STEP_SUMMARY"
            exit 1
          fi
