"""Lets a test on Linux run Windows Python beside it. `make windows` provides the environment."""

import os
import tempfile
from pathlib import Path, PureWindowsPath
from typing import Self


class Wine:
    """Runs Windows Python for the `wine` fixture.

    Attributes:
        directory: An empty directory that both systems can reach, unlike `tmp_path`.
    """

    def __init__(self) -> None:
        self._drive = Path(os.environ["WINEPREFIX"], "drive_c")
        self._temporary = tempfile.TemporaryDirectory(dir=self._drive)
        self.directory = Path(self._temporary.name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._temporary.cleanup()

    def path(self, path: Path) -> str:
        """Return the Windows name of a path in `directory`."""
        return str(PureWindowsPath("C:/", path.relative_to(self._drive)))

    def command(self, *arguments: str) -> list[str]:
        """Return the command that runs Windows Python. Give the process pipes for all three standard streams."""
        return ["wine", os.environ["WINE_PYTHON"], *arguments]
