"""Runs users' functions as jobs under a lock, a leadership or a queue item."""
