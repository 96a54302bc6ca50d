"""Stands in for `copycat.raft.server.control` where today's simulator runs a release that lacks that module."""

from typing import Any


class ServerControl:
    """The part of the real class that simulations use."""

    def __init__(self, server: Any) -> None:
        self._server = server

    def disable_repairs(self) -> None:
        self._server._repairs_states = False

    def make_executor(self) -> Any:
        return self._server._make_executor()
