"""Detects and repairs differences between the members' states."""
