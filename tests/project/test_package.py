"""Tests of the published package: its description suits a package index, and `make` works in the sdist."""

import re
import shutil
import tomllib
from pathlib import Path
from zipfile import ZipFile

import pytest
from hatch_build import index_description
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder

import copycat
from tests.support.repository import ROOT

TARGETS = re.compile(r"\]\(\s*([^)\s]+)")
LINK_SYNTAX = re.compile(r"\]\([^)]*\)|\[")


def describe(urls: dict[str, str]) -> str:
    """Return the description that a build writes if `[project.urls]` is `urls`."""
    config = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    config["project"]["urls"] = urls
    text: str = WheelBuilder(str(ROOT), config=config).metadata.core.readme
    return text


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


def test_package_description_matches_readme_except_for_installation_and_documentation(description: str) -> None:
    readme = LINK_SYNTAX.sub("", (ROOT / "README.md").read_text("utf-8"))

    changed = [each for each in readme.split("\n## ") if each not in LINK_SYNTAX.sub("", description)]

    assert {each.partition("\n")[0] for each in changed} - {"Documentation"} == {"Install it"}


def test_package_description_installs_from_the_index(description: str) -> None:
    assert re.findall(r"pip install ([^\s`]+)", description) == ["copycat-raft", '"copycat-raft[all]"']
    assert "needs Python 3.15 or later" in description
    assert "not on PyPI" not in description


def test_package_description_without_source_url_omits_the_table_of_pages() -> None:
    text = describe(urls={})

    assert "## Documentation" not in text
    assert "All pages" not in text
    assert "Apache License" in text


@pytest.mark.parametrize("suffix", ["", "/", ".git"])
def test_package_description_with_source_url_links_to_the_files_of_its_tag(suffix: str) -> None:
    text = describe(urls={"Source": f"https://example.org/copycat{suffix}"})

    files_url = f"https://example.org/copycat/blob/v{copycat.__version__}/"
    assert f"| [Tutorial]({files_url}docs/tutorial.md) |" in text
    assert "[Raft](https://raft.github.io)" in text
    assert all(target.startswith("https://") for target in TARGETS.findall(text))


def test_links_to_sections_become_absolute_and_code_is_unchanged() -> None:
    code = "```python\nhandlers[name](event)\n```"

    text = index_description(f"[Limits](#limits)\n{code}", "https://example.org/copycat", "2.1.0")

    assert text == f"[Limits](https://example.org/copycat/blob/v2.1.0/README.md#limits)\n{code}"


def test_version_matches_changelog_wheel_metadata_and_readme() -> None:
    changes = "".join((ROOT / page).read_text("utf-8") for page in ("CHANGELOG.md", "internals/earlier-changes.md"))
    latest, *earlier = re.findall(r"^## (.+)$", changes, re.MULTILINE)

    assert latest == copycat.__version__ == WheelBuilder(str(ROOT)).metadata.version
    assert earlier == [f"0.{minor}.0" for minor in range(18, 0, -1)]
    assert f"It is a release candidate for {latest.rpartition('.')[0]}:" in (ROOT / "README.md").read_text("utf-8")


@pytest.mark.slow
def test_sdist_includes_files_needed_by_make() -> None:
    files = {Path(file.relative_path).as_posix() for file in SdistBuilder(str(ROOT)).recurse_included_files()}

    assert {
        "Makefile",
        "requirements-dev.lock",
        "README.md",
        "docs/README.md",
        "tests/project/test_package.py",
    } <= files


def test_wheel_has_the_runbooks_when_git_checks_out_their_link_as_a_file(tmp_path: Path) -> None:
    """Git for Windows does so, also for `pip install git+https://…`."""
    page = "docs/how-to/runbooks.md"
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE", "src/copycat/util/release.py", page):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "src/copycat/web").mkdir()
    (tmp_path / "src/copycat/web/runbooks.md").write_text(f"../../../{page}")

    (wheel,) = WheelBuilder(str(tmp_path)).build(directory=str(tmp_path / "dist"), versions=["standard"])

    with ZipFile(wheel) as archive:
        assert archive.namelist().count("copycat/web/runbooks.md") == 1
        assert archive.read("copycat/web/runbooks.md") == (ROOT / page).read_bytes()
