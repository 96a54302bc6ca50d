"""Build the documentation site: `python -m tools.site.build [DIRECTORY]`, or `make docs`.

The site also works when it is opened from a local folder. Repository files that the pages link to, such as examples,
are rendered as additional pages.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from posixpath import normpath, relpath
from typing import Any, Final

from tests.releases.interface import DOCUMENTED

from tools.site import search
from tools.site.menu import MENU, MOVED, Entries

ROOT: Final = Path(__file__).parents[2]
HERE: Final = Path(__file__).parent
PLACES: Final = {
    "README.md": "index.md",
    "docs/README.md": "contents.md",
    "ARCHITECTURE.md": "architecture.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "internals/contributing.md",
    "tests/reliability.md": "internals/reliability.md",
    "tests/promises.md": "internals/promises.md",
    "tests/paper/README.md": "internals/paper.md",
    "benchmarks/results/README.md": "internals/benchmarks.md",
    "benchmarks/results/others.md": "internals/measurements.md",
}
"""The site path of each page that is outside docs/. Pages inside docs/ keep their relative paths."""

WORKER: Final = "iframe-worker.js"
STYLE: Final = "style.css"
PALETTE: Final = [
    {"media": "(prefers-color-scheme)", "toggle": {"icon": "lucide/sun-moon", "name": "Light"}},
    {"media": "(prefers-color-scheme: light)", "scheme": "default", "toggle": {"icon": "lucide/sun", "name": "Dark"}},
    {"media": "(prefers-color-scheme: dark)", "scheme": "slate", "toggle": {"icon": "lucide/moon", "name": "System"}},
]
"""The colour schemes. The default follows the reader's system, and each toggle is labelled with the next scheme."""

LINK: Final = re.compile(r"(?<=\]\()(?!https?:|#)([^)#\s]+)(#[^)\s]*)?(?=\))")
PICTURES: Final = {".png", ".svg"}
LANGUAGES: Final = {".py": "python", ".yaml": "yaml", ".json": "json", ".service": "ini", ".md": "markdown"}

FORWARD: Final = """\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<title>Moved</title>
<script>location.replace("{target}".includes("#") ? "{target}" : "{target}" + location.hash)</script>
<p>This page has <a href="{target}">moved</a>.</p>
"""
"""The HTML template of a redirect page. It preserves the URL fragment unless the target has its own fragment."""


class Site:
    """Writes the Markdown pages and the configuration from which Zensical builds the site.

    Args:
        folder: The build directory, which receives the pages and `mkdocs.yml`.
    """

    def __init__(self, folder: Path) -> None:
        self._pages = folder / "pages"
        self._folder = folder
        self._shown: set[str] = set()  # repository files that already have a generated page

    def write(self) -> None:
        """Write all pages, the static files and the configuration."""
        shutil.rmtree(self._pages, ignore_errors=True)
        for source in sorted([*map(Path, PLACES), *(each.relative_to(ROOT) for each in (ROOT / "docs").rglob("*.md"))]):
            self._write(place_of(source.as_posix()), self._linked(source.as_posix()))
        for name, members in DOCUMENTED.items():
            self._write(f"api/{name}.md", api_page(name, members))
        for each in (WORKER, STYLE):
            shutil.copy(HERE / each, self._pages)
        (self._folder / "mkdocs.yml").write_text(json.dumps(self._settings(), indent=1))

    def _write(self, place: str, text: str) -> None:
        file = self._pages / place
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")

    def _linked(self, source: str) -> str:
        """Return the text of a page, with its relative links rewritten to the site's layout."""
        here = place_of(source)

        def link(found: re.Match[str]) -> str:
            target = normpath(f"{source}/../{found[1]}")
            return relpath(self._place_for(target), f"{here}/..") + (found[2] or "")

        return LINK.sub(link, (ROOT / source).read_text(encoding="utf-8"))

    def _place_for(self, target: str) -> str:
        """Return the site path of a linked repository file. Copy an image, and generate a page for any other file."""
        path = ROOT / target
        if path.suffix == ".md" and (target in PLACES or target.startswith("docs/")):
            return place_of(target)
        if path.suffix in PICTURES:
            (self._pages / "files" / target).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, self._pages / "files" / target)
            return f"files/{target}"
        if target not in self._shown:
            self._shown.add(target)
            self._write(f"files/{target}.md", self._shown_file(target))
        return f"files/{target}.md"

    def _shown_file(self, target: str) -> str:
        path = ROOT / target
        if path.is_dir():
            files = (each for each in sorted(path.iterdir()) if each.is_file() and not each.name.startswith("__"))
            here = f"files/{target}/.."
            links = (f"- [{each.name}]({relpath(self._place_for(f'{target}/{each.name}'), here)})" for each in files)
            return "\n".join([f"# {target}", "", *links, ""])
        fence = "`" * 5
        return f"# {target}\n\n{fence}{LANGUAGES.get(path.suffix, '')}\n{path.read_text(encoding='utf-8')}{fence}\n"

    def _settings(self) -> dict[str, Any]:
        """Return the contents of `mkdocs.yml`. They are written as JSON, which is a subset of YAML."""
        api: Entries = [{name: f"api/{name}.md"} for name in DOCUMENTED]
        decisions: Entries = [f"decisions/{each.name}" for each in sorted((ROOT / "docs/decisions").glob("*.md"))]
        options = {
            "show_source": False,
            "inherited_members": False,
            "show_root_heading": False,
            "show_root_toc_entry": False,
            "separate_signature": True,
            "show_signature_annotations": True,
            "extensions": [str(HERE / "docstrings.py")],
        }
        return {
            "site_name": "Copycat",
            "site_description": "Your Python processes agree",
            "docs_dir": "pages",
            "site_dir": "site",
            "use_directory_urls": False,
            "theme": {
                "name": "material",
                "features": ["content.code.copy", "navigation.indexes", "navigation.top", "search.highlight"],
                "font": False,  # load no fonts from other sites
                "palette": PALETTE,
            },
            "extra": {"polyfills": [WORKER]},
            "extra_css": [STYLE],
            "plugins": [
                "search",
                "offline",
                {"mkdocstrings": {"handlers": {"python": {"paths": [str(ROOT / "src")], "options": options}}}},
            ],
            "markdown_extensions": [
                *("admonition", "tables", "pymdownx.highlight", "pymdownx.superfences"),
                {"toc": {"permalink": True}},
            ],
            "nav": filled(MENU, {"API": api, "Decisions": decisions}),
        }


def place_of(source: str) -> str:
    """Return the site path of a Markdown page, given its path in the repository."""
    return PLACES.get(source, source.removeprefix("docs/"))


def api_page(name: str, members: tuple[str, ...]) -> str:
    """Return the Markdown source of a module's API page.

    Args:
        members: The names to document. An empty tuple means all public names of the module.
    """
    chosen = f"    options:\n      members: {json.dumps(members)}\n" if members else ""
    return f"# {name}\n\n::: {name}\n{chosen}"


def filled(entries: Entries, more: dict[str, Entries]) -> Entries:
    """Return a copy of the menu in which each section named in `sections` has the entries given there."""
    return [
        each
        if isinstance(each, str)
        else {
            title: more.get(title, inner if isinstance(inner, str) else filled(inner, more))
            for title, inner in each.items()
        }
        for each in entries
    ]


def forward(site: Path) -> None:
    """Write a redirect page at the old address of each page that has moved."""
    for old, new in MOVED.items():
        page = site / old.replace(".md", ".html")
        page.parent.mkdir(parents=True, exist_ok=True)
        target = relpath(new.replace(".md", ".html"), f"{old}/..")
        page.write_text(FORWARD.format(target=target), encoding="utf-8")


def main(folder: Path) -> int:
    folder.mkdir(parents=True, exist_ok=True)
    Site(folder).write()
    tool = Path(sys.executable).with_name("zensical")
    done = subprocess.run(
        [tool, "build", "--strict", "--clean", "--config-file", "mkdocs.yml"], cwd=folder, check=False
    )
    if not done.returncode:
        search.arrange(folder / "site")
        forward(folder / "site")
        sys.stdout.write(f"open {folder / 'site' / 'index.html'}\n")
    return done.returncode


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT / "dist" / "manual"))
