"""Benchmarks of servers that are reached over TCP."""
