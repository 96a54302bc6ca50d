"""The soak test: a long run on real processes with many features in use at once. `make soak` runs it.

The modules are `plan` (sizes and intervals), `cluster` (the server processes), `load` (the clients), `checks` (the
invariants), and `run` (the phases of a run).
"""
