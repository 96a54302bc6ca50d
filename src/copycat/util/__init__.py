"""General-purpose helpers for all packages. They do not depend on Raft, the transport or the storage layer."""
