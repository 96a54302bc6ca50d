"""Processes of one simulated host that share a directory, drawn from seeds."""
