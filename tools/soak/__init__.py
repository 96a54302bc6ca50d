"""The soak test: a long run on real processes with many features in use at once. `make soak` runs it.

`plan` has the sizes and intervals, `cluster` the server processes, `load` the clients, `checks` the rules that a run
must keep, and `run` the sequence of a run.
"""
