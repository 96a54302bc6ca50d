"""Import this module to load all the code that `copycat.open` needs, so that it loads none on an event loop.

Without this import, the first `open` loads only the modules that its arguments call for.
"""

import copycat.client
import copycat.opening
import copycat.replica  # noqa: F401  # imported only to load them
from copycat.shared.opening import import_server

__all__: list[str] = []

import_server()
