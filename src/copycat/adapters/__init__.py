"""Adapters that tell export and import, the command line and the web console how to handle each resource type."""
