"""Input and output: byte buffers, serialization, on-disk storage and network transports."""
