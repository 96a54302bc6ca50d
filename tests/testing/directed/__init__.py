"""Directed simulations of situations that random faults seldom produce, and their tests."""
