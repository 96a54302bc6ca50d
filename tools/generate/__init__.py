"""Generators of committed files. `make fix` runs them, and tests fail while their output is stale."""
