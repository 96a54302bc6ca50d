"""Benchmarks of shared directories and embedded replicas."""
