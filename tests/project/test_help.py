"""Tests of the text that `help` and `--help` show, and of the reference pages generated from it."""

import inspect
import re
from collections.abc import Iterator

import pytest
from msgspec import convert
from tools.site import commands, interface, settings
from tools.site.public_names import PUBLIC

import copycat
from copycat.coordination import DistributedLock
from copycat.io import transport
from copycat.testing import Replicas, connect
from tests.support.repository import ROOT


def documented() -> Iterator[tuple[str, object]]:
    """Each function, class and method of modules that are public as a whole."""
    for module in (each for each, chosen in interface.MODULES.items() if not chosen):
        for name, thing in interface.documented_names(module):
            inside = inspect.getmembers(thing, inspect.isfunction) if inspect.isclass(thing) else []
            for path, each in [(name, thing), *((f"{name}.{method}", function) for method, function in inside)]:
                if callable(each) and not path.rpartition(".")[2].startswith("_"):
                    yield f"{module}.{path}", each


def signatures() -> Iterator[tuple[str, str]]:
    for name, each in documented():
        try:
            yield name, str(inspect.signature(each))
        except ValueError:  # it has none, as some that are written in C
            continue


@pytest.mark.slow
def test_python_reference_page_is_up_to_date() -> None:
    assert interface.PAGE.read_text(encoding="utf-8") == interface.render_page(), (
        "docs/reference/python.md is stale: make fix"
    )


def test_settings_reference_page_is_up_to_date() -> None:
    assert settings.PAGE.read_text(encoding="utf-8") == settings.render_page(), (
        "docs/reference/settings.md is stale: make fix"
    )


def test_command_line_reference_page_is_up_to_date() -> None:
    assert commands.PAGE.read_text(encoding="utf-8") == commands.render_page(), "command-line.md is stale: make fix"


@pytest.mark.slow
def test_signature_defaults_show_no_memory_addresses() -> None:
    shown = dict(signatures())

    assert shown["copycat.open"].startswith("(target: str | os.PathLike[str] = ..., *")
    assert {name: text for name, text in shown.items() if " at 0x" in text} == {}


def test_promises_page_and_api_reference_agree_on_provisional_names() -> None:
    page = (interface.PAGE.parent / "promises.md").read_text(encoding="utf-8")
    (row,) = (line for line in page.splitlines() if line.startswith("| **Advanced**"))

    named = set(re.findall(r"`([\w.]+)`", row.partition(";")[0]))

    provisional = {name for name, module in PUBLIC.items() if module.is_provisional}
    assert named == {name for name in provisional if not name.startswith("copycat.testing.")} | {"Executor"}


def test_every_stable_public_method_is_documented() -> None:
    """This prevents a method from becoming public by accident. A mention in the class's docstring suffices."""
    silent = [
        f"{name}.{member}"
        for module in interface.MODULES
        for name, kind in interface.documented_names(module)
        if isinstance(kind, type) and not interface.is_provisional(module, name)
        for member, each in interface.public_members(kind).items()
        if (inspect.isfunction(each) or isinstance(each, property)) and not inspect.getdoc(getattr(kind, member))
        if member not in (kind.__doc__ or "")
    ]

    assert silent == []


@pytest.mark.slow
def test_deprecated_names_work_are_marked_and_do_not_appear_in_guides() -> None:
    names = (
        dict(interface.documented_names("copycat"))
        | dict(interface.documented_names("copycat.collections"))
        | vars(transport)
    )
    sources = [*ROOT.glob("src/copycat/**/*.py")]
    marked = {
        name for path in sources for name in re.findall(r"@deprecated\(.*\)\n\s+def (\w+)", path.read_text("utf-8"))
    }
    pages = [*ROOT.glob("docs/how-to/*.md"), *ROOT.glob("docs/resources/*.md"), *ROOT.glob("docs/topics/*.md")]
    taught = "".join(page.read_text("utf-8") for page in [*pages, ROOT / "README.md"])

    for old in interface.OLD_NAMES:
        owner, _, member = old.partition(".")
        found = getattr(names[owner], member) if member else getattr(transport, owner)
        assert not inspect.isfunction(found) or member in marked, f"{old} is not @deprecated"
        assert not re.search(rf"\b{member or owner}\b" + r"\(\)" * (member == "delete"), taught), old
    assert marked <= {old.partition(".")[2] for old in interface.OLD_NAMES}


async def test_held_lock_exposes_five_public_names() -> None:
    lock = await (await connect(Replicas(DistributedLock))).create("lock", DistributedLock)

    async with lock.hold() as held:
        assert {name for name in dir(held) if name[0] != "_"} == {"check", "in_doubt", "lost", "token", "wait"}


async def test_status_keys_match_cluster_status_type() -> None:
    async with copycat.open() as cc:
        status = await cc.status()

    assert convert(status, copycat.ClusterStatus).keys() == status.keys()
