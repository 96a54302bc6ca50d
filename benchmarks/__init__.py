"""Benchmarks of Copycat, one per module. Run one with `python -m benchmarks NAME`.

See docs/reference/performance.md.
"""
