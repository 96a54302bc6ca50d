"""Fault-injection tests of Copycat: client workloads, faults, and checkers for the recorded histories.

This package implements `copycat simulate` and `copycat chaos`. The tools for users' own tests are in `copycat.testing`.
"""
