"""Connects and listens over TCP on any event loop, and checks who can read a file with a secret."""

import sys

if sys.platform == "win32":
    from copycat.util.system.windows_sockets import *  # noqa: F403
else:
    from copycat.util.system.posix_sockets import *  # noqa: F403
