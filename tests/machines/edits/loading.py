"""Loads the text of a release as a module."""

import linecache
import sys
import types


def load(text, on_disk=None):
    """Return a new module whose source can be found."""
    name = f"edited_code_{len(sys.modules)}"
    module = sys.modules[name] = types.ModuleType(name)
    module.__file__ = name
    linecache.cache[name] = 0, None, (text if on_disk is None else on_disk).splitlines(keepends=True), name
    exec(compile(text, name, "exec"), vars(module))
    return module
