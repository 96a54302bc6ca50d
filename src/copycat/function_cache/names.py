"""Identifies functions, classes and programs in a way that is the same in every process."""

import os
import socket
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from types import CodeType
from typing import Any, Final

_SCRIPT_MODULES: Final = ("__main__", "__mp_main__")


def qualified_name(definition: Any) -> str:
    """Return the name of a function or class, which is the same whether its module is imported or run as a script."""
    return f"{_module_name(definition)}.{definition.__qualname__}"


def _module_name(definition: Any) -> str:
    module = str(definition.__module__)
    if module not in _SCRIPT_MODULES:
        return module
    main = sys.modules.get(module)
    spec = getattr(main, "__spec__", None)
    return str(spec.name) if spec is not None else Path(getattr(main, "__file__", "__main__")).stem


def find_definition(module: str, name: str) -> object:
    """Return the object that a qualified name refers to now, or None. This imports nothing."""
    found: object = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def subclasses_of(base: type) -> Iterator[type]:
    """Yield all direct and indirect subclasses once, including those that are local to a function."""
    seen = set[int]()
    left = [base]
    while left:
        children: list[type] = type.__subclasses__(left.pop())
        for each in children:
            if id(each) not in seen:
                seen.add(id(each))
                left.append(each)
                yield each


def identify_program(function: Any) -> tuple[str, ...]:
    """Return digests that tell apart programs whose functions have one qualified name, such as two `main.py`.

    Two functions belong to one program if they have a digest in common. The first digest covers the file's contents, so
    it survives a copy. The second covers its host and path, so it survives an edit. A function in a package needs no
    digest, unless the module is named `main`.
    """
    namespace = getattr(function, "__globals__", None)
    package, _, module = _module_name(function).rpartition(".")
    if namespace is None or "__path__" in namespace or (package and module != "main"):
        return ()
    file = namespace.get("__file__") or ""
    if os.path.isfile(file) and os.access(file, os.R_OK):
        return short_digest(Path(file).read_bytes()), short_digest((socket.gethostname(), os.path.realpath(file)))
    # A notebook, which Jupyter names in `__session__`, an archive, or a program that follows `python -c`.
    command = sys.orig_argv[len(sys.orig_argv) - len(sys.argv) :][:1] if sys.argv[:1] == ["-c"] else None
    return (short_digest((_outline_code(function.__code__), file, namespace.get("__session__"), command)),)


def _outline_code(code: object) -> object:
    """Return compiled code or a constant without what differs between processes: addresses, and the order of sets."""
    if isinstance(code, CodeType):
        return code.co_code, code.co_names, [*map(_outline_code, code.co_consts)]
    return sorted(map(repr, code)) if isinstance(code, frozenset) else code


def short_digest(value: object) -> str:
    """Return 128 bits of the digest of bytes, or of the `repr` of other plain data."""
    return sha256(value if isinstance(value, bytes) else ascii(value).encode()).hexdigest()[:32]
