"""How a member serves the commands, queries and events of clients."""
