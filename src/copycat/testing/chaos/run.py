"""The public import path of `copycat_trials.chaos.run`, which runs a chaos test."""

from copycat_trials.chaos.run import Settings, Verdict, run

__all__ = ["Settings", "Verdict", "run"]
