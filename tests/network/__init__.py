"""Clients over bad links, in real time: `python -m benchmarks.slow_links` makes the table of docs/topics/sessions.md."""
