"""The errors by which a file system says that it lacks a feature."""

import contextlib
import errno
from collections.abc import Iterator

NOT_SUPPORTED_ERRNOS = (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)
"""The error numbers that file systems return for a system call that they do not implement."""


@contextlib.contextmanager
def suppress_unsupported_errors() -> Iterator[None]:
    """Suppress the error of a file system that cannot sync directories, such as SMB or some VM shared folders."""
    try:
        yield
    except OSError as error:
        if error.errno not in NOT_SUPPORTED_ERRNOS:
            raise
