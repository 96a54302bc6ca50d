"""Benchmarks that compare this checkout with the checkout that `--against` names."""
