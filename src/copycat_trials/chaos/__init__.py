"""The implementation of `copycat chaos`, which injects faults into real server and client processes.

`run` starts the processes, injects `faults`, heals the cluster, and passes the history to `judge` and `timeline`. The
servers are unmodified production servers, and all faults come from outside them.
"""
