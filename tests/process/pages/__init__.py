"""Tests that run the manual's procedures on real processes."""
