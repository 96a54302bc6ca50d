"""Hatch hooks that generate the project description for the package index, and add the runbooks to the wheel.

The description is the README. Its links to repository files would be broken on the index, so only their text is kept.
"""

import re
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

CODE_OR_LINK = re.compile(r"```.*?```|\[([^\]]+)\]\((?!\w+:)[^)\s]+\)", re.DOTALL)
SOURCE_ARCHIVE_NOTE = """
The files and pages named here are in the source archive.
"""


def strip_relative_links(text: str) -> str:
    """Replace each relative link in Markdown with its text. Links to other sites and code blocks are unchanged."""
    return CODE_OR_LINK.sub(lambda found: found[1] or found[0], text)


class ReadmeHook(MetadataHookInterface):
    """The metadata hook that supplies the dynamic `readme` field of pyproject.toml."""

    def update(self, metadata: dict[str, Any]) -> None:
        text = (Path(self.root) / "README.md").read_text(encoding="utf-8")
        metadata["readme"] = {"content-type": "text/markdown", "text": strip_relative_links(text) + SOURCE_ARCHIVE_NOTE}


class RunbooksHook(BuildHookInterface):  # type: ignore[type-arg]  # so that any version of hatchling can load it
    """The build hook that copies the runbooks from the manual.

    The package has a symbolic link to them, but Git for Windows checks out a link as a file that holds only its path.
    """

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            build_data["force_include"]["docs/how-to/runbooks.md"] = "copycat/web/runbooks.md"
