"""A table of late writes: each way to hold something, each place that writes, and each way to lose what is held.

`test_inventory.py` fails until each public way to hold something has a row in `holders.py`. `places.py` and `losses.py`
have the other two dimensions, `cell.py` runs one combination, and `test_table.py` judges it.
"""
