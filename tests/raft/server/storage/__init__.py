"""Tests of a member's data directory, flushes and snapshots."""
