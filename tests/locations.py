"""Plug-ins keep their Copycats open until the process exits, but one process runs many tests."""

import sys


def close_plugin_locations() -> None:
    """Close these Copycats, so that they neither log during later tests nor keep a directory locked."""
    if plugins := sys.modules.get("copycat.plugins"):
        for opened in [*plugins._open_locations.values()]:
            opened.loop.close(timeout=1)  # the servers may be gone
