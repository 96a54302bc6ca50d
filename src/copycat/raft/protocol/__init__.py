"""The messages that servers and clients exchange, the log's entry formats, and the state machine interface."""
