"""Tests of the calls from Copycat to its user: every callback, stream and live view, in both APIs.

`inventory.py` finds them by inspecting the public API, and `test_inventory.py` fails until each has a row in
`functions.py` or `sources.py`. `programs.py` lets one test run on both APIs.
"""
