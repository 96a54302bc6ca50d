"""The Raft server, which connects the I/O-free Raft core to the network, to clients and to the disk."""
