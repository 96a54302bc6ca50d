"""Checks of the repository: its manual, its style, its package and its tools."""
