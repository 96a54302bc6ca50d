"""The Raft client: a session that executes operations in order and exactly once, even if it changes servers."""
