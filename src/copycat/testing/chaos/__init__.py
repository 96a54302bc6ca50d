"""The public import path of `copycat_trials.chaos`, which injects faults into real server processes."""
