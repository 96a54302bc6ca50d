"""Anonymous files that can be sealed against changes (see `HAS_SHARED_MEMORY`).

Source: memfd_create(2).
"""

from typing import Final

# Python builds for old C libraries, such as those of conda-forge and uv, lack these constants and `os.memfd_create`.
MFD_CLOEXEC_AND_ALLOW_SEALING: Final = 0x1 | 0x2
F_ADD_SEALS: Final = 1033
F_SEAL_SHRINK_GROW_AND_FUTURE_WRITE: Final = 0x2 | 0x4 | 0x10


def create_anonymous_file() -> int:
    """Create a file in memory, and return its descriptor, or raise OSError."""
    import ctypes  # available, because the lock's thread has needed it

    create = getattr(ctypes.PyDLL(None), "memfd_create", None)
    if create is None or (descriptor := int(create(b"copycat-changes", MFD_CLOEXEC_AND_ALLOW_SEALING))) < 0:
        raise OSError("this process cannot create an anonymous file")
    return descriptor


def seal(descriptor: int) -> None:
    """Fix the size of an anonymous file, and allow writes only through its existing mappings."""
    import fcntl  # imported here, because Windows lacks it

    fcntl.fcntl(descriptor, F_ADD_SEALS, F_SEAL_SHRINK_GROW_AND_FUTURE_WRITE)
