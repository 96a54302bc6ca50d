"""Advice on installing an optional package, for error messages.

A plain `pip install` is wrong advice if `uv tool` or pipx installed Copycat. Their environments are private, so the
`pip` on the PATH installs the package somewhere else.
"""

import shlex
import sys
from contextlib import suppress
from pathlib import Path


def missing_package_message(purpose: str, package: str, extra: str = "") -> str:
    """Return an error message that says how to install a missing package.

    Args:
        purpose: The feature that needs the package, such as "serving HTTP".
        package: The name of the package on PyPI.
        extra: The extra of Copycat that includes the package, or "" if there is none.
    """
    alternative = f"install Copycat with its extra [{extra}], or " if extra else ""
    return f"{purpose} needs the package {package}: {alternative}run {install_command(package)}"


def install_command(requirement: str) -> str:
    """Return the shell command that installs `requirement` into the environment of this process."""
    environment = Path(sys.prefix)
    # pipx comes first, because it may use uv to create its environments.
    if (environment / "pipx_metadata.json").exists():
        # Without --force, pipx keeps an installed version that is too old.
        return shlex.join(["pipx", "inject", "--force", environment.name, requirement])
    with suppress(OSError):
        # The environments that uv creates have no pip.
        if b"\nuv = " in (environment / "pyvenv.cfg").read_bytes():
            return shlex.join(["uv", "pip", "install", requirement, "--python", sys.executable])
    return shlex.join([sys.executable or "python", "-m", "pip", "install", requirement])
