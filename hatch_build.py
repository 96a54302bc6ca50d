"""Hatch hooks that generate the project description for the package index, and add the runbooks to the wheel.

The description is the README, with instructions to install from the index. Relative links would be broken there, so
they point to the release's tag in the `Source` repository of `[project.urls]`. Without that URL, they become text.
"""

import re
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

CODE_OR_LINK = re.compile(r"```.*?```|\[([^\]]+)\]\((?!\w+:)([^)\s]+)\)", re.DOTALL)
# The first sentence of the section states the requirements, which also apply to an installation from the index.
INSTALLATION_SECTION = re.compile(r"^(## Install it\n\n.*?\.)\s.*?(?=^## )", re.DOTALL | re.MULTILINE)
DOCUMENTATION_TABLE = re.compile(r"^## Documentation\n\n(\|.*\n)+\n", re.MULTILINE)
INDEX_INSTALLATION = """

```sh
pip install copycat-raft   # `copycat` is an unrelated package
copycat demo               # starts three servers, kills them, and counts lost writes
```

`pip install "copycat-raft[all]"` adds [the extras](docs/ways-to-run.md#installation), such as the console.

"""
SOURCE_ARCHIVE_NOTE = """
The manual is in the folder `docs` of the source archive.
"""


def strip_relative_links(text: str) -> str:
    """Replace each relative link in Markdown with its text. Links to other sites and code blocks are unchanged."""
    return CODE_OR_LINK.sub(lambda found: found[1] or found[0], text)


def index_description(readme: str, source_url: str | None, version: str) -> str:
    """Return the README as the package index should show it.

    Args:
        source_url: The address of the repository on GitHub, or None if it has no address.
    """
    text = INSTALLATION_SECTION.sub(lambda found: found[1] + INDEX_INSTALLATION, readme)
    if source_url is None:
        return strip_relative_links(DOCUMENTATION_TABLE.sub("", text)) + SOURCE_ARCHIVE_NOTE
    files_url = f"{source_url.rstrip('/').removesuffix('.git')}/blob/v{version}"

    def absolute_link(found: re.Match[str]) -> str:
        label, target = found.groups()
        if label is None:  # a code block
            return found[0]
        if target.startswith("#"):
            target = f"README.md{target}"
        return f"[{label}]({files_url}/{target})"

    return CODE_OR_LINK.sub(absolute_link, text)


class ReadmeHook(MetadataHookInterface):
    """The metadata hook that supplies the dynamic `readme` field of pyproject.toml."""

    def update(self, metadata: dict[str, Any]) -> None:
        readme = (Path(self.root) / "README.md").read_text(encoding="utf-8")
        text = index_description(readme, metadata.get("urls", {}).get("Source"), metadata["version"])
        metadata["readme"] = {"content-type": "text/markdown", "text": text}


class RunbooksHook(BuildHookInterface):  # type: ignore[type-arg]  # so that any version of hatchling can load it
    """The build hook that copies the runbooks from the manual.

    The package has a symbolic link to them, but Git for Windows checks out a link as a file that holds only its path.
    """

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            build_data["force_include"]["docs/how-to/runbooks.md"] = "copycat/web/runbooks.md"
