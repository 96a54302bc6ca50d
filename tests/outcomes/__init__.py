"""A table of the calls that do not return normally: each public call, under each interruption, at each of its steps.

A row is a call, and a column is an interruption. `cell.py` runs one cell, `checks.py` judges it, and `limits.py` lists
the problems that the manual admits. `blocking_calls.py` samples the blocking API with real signals and processes.
"""
