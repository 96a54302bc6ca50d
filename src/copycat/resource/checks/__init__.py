"""Checks users' state machine classes for mistakes, non-deterministic code and edits.

This file imports nothing, so that a program without classes of its own does not load the searches.

The loggers of these modules are named `copycat.resource.<module>`, because programs filter messages by those names.
"""
