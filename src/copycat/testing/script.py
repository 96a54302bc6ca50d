"""The public import path of `copycat_trials.seeds.script`, which parses and runs simulation scripts."""

from copycat_trials.seeds.script import Script, ScriptError, parse, run_script

__all__ = ["Script", "ScriptError", "parse", "run_script"]
