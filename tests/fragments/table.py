"""The table of fragments: for each, what it is for and how that is tested, or why it needs no test."""

from tests.fragments import maps

ROWS = [*maps.ROWS]
