"""Applies committed log entries: sessions, exactly-once execution, log time, timers and user state machines.

This package is deterministic and does no I/O.
"""
