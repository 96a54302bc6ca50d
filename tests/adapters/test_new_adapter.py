"""Tests that the CLI and the console support a new resource type, given its class, adapter and table entry."""

import asyncio
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.adapters.base import ADAPTER_CLASS_PATHS, ADAPTERS
from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.cli.main import main
from tests.web.support import ask, console_of

MODULE = """
from copycat.io.serializer import decode_value, encode_value
from copycat.adapters.base import SINGLE_ENTRY_KEY, ResourceAdapter
from copycat.adapters.base import output_line
from copycat.resource import Resource, StateMachine

class GaugeMachine(StateMachine, name="test.gauge"):
    level: int = 0

    def configure(self, executor):
        executor.register_command(1, self.set)
        executor.register_query(16, self.get)

    def set(self, commit, level):
        self.level = level

    def get(self, commit):
        return self.level

class Gauge(Resource, machine=GaugeMachine):
    pass

class GaugeAdapter(ResourceAdapter):
    name, handle, time_field, shows_size, summary_query = "gauge", Gauge, None, True, (16,)

    def snapshot_entries(self, section, part):
        return [(SINGLE_ENTRY_KEY, part, 0)] if section == "level" else None

    def import_entry(self, handle, item):
        return handle.command(1, decode_value(item.value))

    def query_existing_entry(self, handle, item):
        return handle.query(16, decode=encode_value)

    async def size(self, handle):
        return await handle.query(16)

    def inspect_state(self, parts):
        return {"level": decode_value(parts[0][1])}

    async def console_page(self, reader, target, prefix, after):
        return {"level": await reader.run_query(target, 16)}

    async def get(self, handle, asked):
        level = await handle.query(16)
        yield output_line(f"at {level}", level=level)

    async def put(self, handle, asked):
        await handle.command(1, asked.value)
        return output_line("set", level=asked.value)
"""


@pytest.fixture
def gauge(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The module of the new type, in a package of its own, with its row in the table."""
    package = tmp_path / "instruments"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "gauge.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        from instruments import gauge  # type: ignore[import-not-found]  # written above

        monkeypatch.setitem(ADAPTER_CLASS_PATHS, "test.gauge", ("instruments.gauge", "GaugeAdapter"))
        yield gauge
    finally:
        for name in ("instruments", "instruments.gauge"):
            sys.modules.pop(name, None)


@pytest.mark.long
async def test_new_resource_type_works_with_cli_commands_and_console(
    gauge: Any, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async def run(*arguments: str) -> str:
        assert await asyncio.to_thread(main, [*arguments]) == 0
        return capfd.readouterr().out

    data, export = tmp_path / "data", tmp_path / "state.jsonl"
    there = ("--members", str(data))
    async with copycat.open(data, shared=True, resources=[gauge.Gauge]) as cc:
        await (await cc.create("oil", gauge.Gauge)).command(1, 5)
        assert await run("get", "oil", *there) == "at 5\n"
        assert await run("put", "oil", "7", *there) == "set\n"
        assert json.loads(await run("resources", "--json", *there)) == {"path": "oil", "type": "gauge", "size": 7}
        page = await ask(console_of(cc), "/resource.json", query="path=oil")
        assert page.json == {"path": "oil", "type": "gauge", "version": 1, "level": 7}
        await run("export", str(data), "--output", str(export))
    assert '{"resource":"oil","value":7}' in export.read_text().splitlines()
    where = ("--at", "end", "--resource", "oil", "--resources", "instruments.gauge:Gauge")
    shown = await run("inspect", str(data), *where, "--json")
    assert json.loads(shown)["state"] == {"level": 7}

    async with copycat.open(tmp_path / "other", shared=True, resources=[gauge.Gauge]) as other:
        await run("import", str(export), str(tmp_path / "other"))
        assert await (await other.get("oil", gauge.Gauge)).query(16) == 7


@pytest.mark.slow
def test_every_built_in_resource_type_has_an_adapter() -> None:
    shipped = {each.machine_class().type_name for each in BUILTIN_RESOURCES}
    assert {name: kind.handle.machine_class().type_name for name, kind in ADAPTERS.items()} == {
        name: name for name in shipped
    }
