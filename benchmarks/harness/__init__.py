"""The runner of the benchmarks, and helpers that start the measured systems."""
