"""A deterministic, seeded simulator of processes that share a data directory on one host."""
