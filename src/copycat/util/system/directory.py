"""Creates data directories, and keeps access to them while they are in use."""

import sys

if sys.platform == "win32":
    from copycat.util.system.windows_directory import *  # noqa: F403
else:
    from copycat.util.system.posix_directory import *  # noqa: F403
