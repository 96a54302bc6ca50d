"""Exports and imports: values as text, states as lines, files that are not whole."""
