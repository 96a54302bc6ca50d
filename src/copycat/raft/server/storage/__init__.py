"""A member's data directory: its flushes, snapshots and free space."""
