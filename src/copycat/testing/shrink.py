"""The public import path of `copycat_trials.seeds.shrink`, which minimizes a failing simulation script."""

from copycat_trials.seeds.shrink import shrink

__all__ = ["shrink"]
