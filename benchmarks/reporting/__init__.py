"""The tables, charts and pages that show the results."""
