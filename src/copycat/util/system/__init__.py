"""The platform layer: every call that differs between Linux, macOS and Windows.

No code outside this package asks which system it runs on. It calls a function of this package, or reads a capability
such as `HAS_KEEPER` where a system lacks a feature. `posix` documents each name, and `windows` offers the same names.

An area that not every program loads has a pair of modules, `posix_AREA` and `windows_AREA`, and a module `AREA` that
chooses between them.
"""

import sys

if sys.platform == "win32":
    from copycat.util.system.windows import *  # noqa: F403
else:
    from copycat.util.system.posix import *  # noqa: F403
