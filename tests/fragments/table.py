"""The table of fragments: for each, what it is for and how that is tested, or why it needs no test."""

from tests.fragments import locks, maps, queues, recipes

ROWS = [*locks.ROWS, *maps.ROWS, *queues.ROWS, *recipes.ROWS]
