"""Exhaustive fault search: tries every sequence of a few faults on deterministic clusters with numbered steps."""
