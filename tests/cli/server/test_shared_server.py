"""`copycat server --shared` as a process: holds a directory for programs of its host."""

import asyncio
import signal
from pathlib import Path
from urllib.request import urlopen

import pytest

from copycat import open as open_copycat
from copycat.collections import DistributedMap
from tests.support.command_line import copycat, finish, first_line, one_member, start
from tests.support.machines import Counter

pytestmark = [pytest.mark.process, pytest.mark.slow]


@pytest.mark.long
def test_programs_survive_a_killed_shared_server_and_a_new_server_takes_over(tmp_path: Path) -> None:
    flags = ("server", "--shared", "--data", str(tmp_path))
    first = start(*flags)

    async def program() -> None:
        async with open_copycat(tmp_path, shared=True) as cc:
            users = await cc.create("users", DistributedMap[str, int])
            first.kill()
            await users.put("ann", 41)
            second = start(*flags)
            try:
                line = await asyncio.to_thread(first_line, second)
                second.send_signal(signal.SIGTERM)
                assert await asyncio.to_thread(second.wait, 20) == 0
            finally:
                finish(second)
            assert line.startswith("this process holds")

    try:
        assert first_line(first).startswith(
            f"this process holds {tmp_path} for the programs that share it; node-1 leads"
        )
        asyncio.run(program())
    finally:
        finish(first)


@pytest.mark.long
def test_server_keeps_serving_the_directory_if_it_has_the_resource_classes_of_the_program(tmp_path: Path) -> None:
    process = start("server", "--shared", "--data", str(tmp_path), "--resources", "tests.support.machines:Counter")

    async def program() -> None:
        async with open_copycat(tmp_path, shared=True, resources=[Counter]) as cc:
            assert not cc.holds  # type: ignore[attr-defined]  # of a SharedCopycat

    try:
        first_line(process)
        asyncio.run(program())
    finally:
        finish(process)


@pytest.mark.long
def test_shared_server_can_be_a_cluster_member(tmp_path: Path) -> None:
    process = start("server", "--shared", "--data", str(tmp_path), "--id", "a", "--members", one_member(), "--json")
    try:
        assert '"leader": "a"' in first_line(process)
    finally:
        finish(process)


@pytest.mark.long
def test_shared_server_serves_health_checks_and_the_console_over_http(tmp_path: Path) -> None:
    address = one_member().removeprefix("a=")
    process = start("server", "--shared", "--data", str(tmp_path), "--http", address)

    def read(path: str) -> str:
        with urlopen(f"http://{address}/{path}", timeout=150) as response:
            return str(response.read().decode())

    try:
        assert first_line(process)
        assert (read("livez"), read("readyz")) == ("live\n", "ready\n")
        assert '"leader":"node-1"' in read("cluster.json")
    finally:
        finish(process)


@pytest.mark.long
@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        (("--memory",), "--shared is for a directory: give --data DIR instead of --memory"),
        (("--data", "x", "--id", "a"), "--id and --members must be given together"),
    ],
)
def test_flags_incompatible_with_shared_are_a_usage_error(flags: tuple[str, ...], problem: str) -> None:
    done = copycat("server", "--shared", *flags)

    assert done.returncode == 2
    assert problem in done.stderr
