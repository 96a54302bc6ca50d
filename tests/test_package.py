"""Tests of the published package: its description suits a package index, and `make` works in the sdist."""

import re
from pathlib import Path

import pytest
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder

import copycat

ROOT = Path(__file__).parent.parent
TARGETS = re.compile(r"\]\(\s*([^)\s]+)")


@pytest.fixture(scope="module")
def description() -> str:
    """Of the metadata that a build writes."""
    builder = WheelBuilder(str(ROOT))
    metadata: str = builder.config.core_metadata_constructor(builder.metadata)
    head, _, body = metadata.partition("\n\n")
    assert "Description-Content-Type: text/markdown" in head
    return body


def test_package_description_has_only_absolute_links(description: str) -> None:
    targets = TARGETS.findall(description)

    assert "https://raft.github.io" in targets
    assert [target for target in targets if not re.match("https?://", target)] == []


def test_package_description_matches_readme(description: str) -> None:
    readme = re.sub(r"\]\([^)]*\)|\[", "", (ROOT / "README.md").read_text())

    assert re.sub(r"\]\([^)]*\)|\[", "", description).startswith(readme)


def test_version_matches_changelog_wheel_metadata_and_readme() -> None:
    latest, *earlier = re.findall(r"^## (.+)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)

    assert latest == copycat.__version__ == WheelBuilder(str(ROOT)).metadata.version
    assert earlier == ["0.9.0", "0.8.0", "0.7.0", "0.6.0", "0.5.0", "0.4.0", "0.3.0", "0.2.0", "0.1.0"]
    assert f"It is an alpha, {latest.rpartition('.')[0]}:" in (ROOT / "README.md").read_text()


def test_sdist_includes_files_needed_by_make() -> None:
    files = {file.relative_path for file in SdistBuilder(str(ROOT)).recurse_included_files()}

    assert {"Makefile", "requirements-dev.lock", "README.md", "docs/README.md", "tests/test_package.py"} <= files
