"""Tells the user's own code from libraries: in a checkout, in site-packages, and after `pip install --target`.

It also resolves the lazy imports of code that Copycat examines.
"""

import re
import sys
import types
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from copycat.util.interruptions import is_interruption

_LIBRARIES: Final = sys.stdlib_module_names | {"copycat", "attr", "msgspec", "pydantic"}  # wherever they are installed
_LAZY_IMPORT: Final = getattr(types, "LazyImportType", None)  # the tests of threads also run on Python 3.14t


def with_lazy_imports_resolved(namespace: dict[str, Any]) -> dict[str, Any]:
    """Resolve the lazy imports among a module's globals in place, as their first use would, and return the globals.

    Otherwise the classes and functions that Copycat finds there would depend on what this process has used so far.
    """
    for name, value in namespace.copy().items():  # another thread may add to them
        if type(value) is _LAZY_IMPORT:
            try:
                namespace[name] = value.resolve()
            except Exception as error:  # the library may be optional, and the program's own use will raise the error
                if is_interruption(error):
                    raise
    return namespace


def is_users_module(module: str, machine: type | None = None) -> bool:
    """Return whether a module is in the package or the distribution of a state machine, or is not installed at all."""
    package = _import_name(module).partition(".")[0]
    home = "" if machine is None else machine.__module__
    own_package = _import_name(home).partition(".")[0]
    if package == own_package or package in _LIBRARIES:
        return package == own_package
    if not (folder := _import_folder(module)):
        return True
    # Only a neighbour can be in the same distribution, so a checkout never reads the metadata of site-packages.
    neighbours = _distributions_in(folder) if folder == _import_folder(home) else {}
    if package in neighbours:
        return neighbours[package] == neighbours.get(own_package)
    # `pip install --target` leaves its metadata beside the packages, in a folder with any name.
    return not re.search("(site|dist)-packages", folder) and package not in _distributions_in(folder)


def is_in_site_packages(module: str) -> bool:
    """Return whether release 0.13 took a module for a library. Stored digests and some refusals must keep that test."""
    return "-packages" in (getattr(sys.modules.get(module), "__file__", None) or "")


def _import_name(module: str) -> str:
    """Return the name of a module, but "shop.main" for the `__main__` of `python -m shop.main`."""
    spec = getattr(sys.modules.get(module), "__spec__", None) if module in ("__main__", "__mp_main__") else None
    return str(module if spec is None else spec.name)


def _import_folder(module: str) -> str:
    """Return the entry of `sys.path` from which a module was imported, or "" if it has no file."""
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    parts = re.split(r"[/\\]", file)
    is_package = parts[-1].startswith("__init__.")
    depth = 1 + _import_name(module).count(".") + is_package  # 3 for shop/models/__init__.py
    return "/".join(parts[:-depth])


@lru_cache(maxsize=64)
def _distributions_in(folder: str) -> dict[str, str]:
    """Return the distribution of each package that an installer has put into a folder."""
    found: dict[str, str] = {}
    with suppress(OSError):
        for record in sorted(Path(folder).glob("*.dist-info/RECORD")):
            found |= dict.fromkeys(re.findall(r"(?m)^(\w+)[/.]", record.read_text("utf-8", "replace")), str(record))
    return found
