"""What only the `copycat` command needs: standard streams, file names and child processes."""

import sys

if sys.platform == "win32":
    from copycat.util.system.windows_commands import *  # noqa: F403
else:
    from copycat.util.system.posix_commands import *  # noqa: F403
