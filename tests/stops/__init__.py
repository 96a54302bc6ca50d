"""A table of stops: each long-lived thing, each way to stop it, and each state that it can be in at that moment.

The rules are those of docs/topics/stopping.md. `test_inventory.py` fails until each public long-lived thing has a row
in `rows.py`. `cases.py` has the other two dimensions, `cell.py` runs one combination, and `limits.py` lists the
deviations that the manual states. To run some cells by hand:

    python -m tests.stops "blocking DistributedQueue.run .* two at once"
"""
