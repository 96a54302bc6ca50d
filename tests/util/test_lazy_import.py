"""Tests of names that are imported on first access."""

import gc
import subprocess
import sys

import pytest

import copycat
from copycat import raft
from copycat.io.storage.storage import Storage
from copycat.raft.core.config import RaftConfig
from copycat.raft.server.server import RaftServer
from copycat.replica import CopycatReplica
from copycat.util.collector import paused_collector


def run(program: str) -> str:
    """What a fresh interpreter prints."""
    return subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True).stdout


@pytest.mark.long
def test_opening_a_client_imports_no_server_modules() -> None:
    loaded = run(
        "import sys, copycat; copycat.open('copycat://127.0.0.1:5001'); from copycat.raft import RaftClient; "
        "print(*sorted(sys.modules))"
    ).split()
    assert "copycat.client" in loaded
    rooms = ("copycat.raft.machine.", "copycat.raft.server.", "copycat.raft.core.", "copycat.io.storage.")
    assert [name for name in loaded if name.startswith(rooms)] == []
    assert not {"copycat.replica", "copycat.raft.protocol.messages"}.intersection(loaded)


SHORT = """
import sys
from copycat import blocking
from copycat.blocking import DistributedLock, DistributedMap
import copycat
copycat.open("data", shared=True)  # which only `await` opens
"""
GET = """
import sys
import copycat, copycat.cli.main as cli, copycat.cli.shared_directory
from copycat.adapters.base import ADAPTERS
cli.make_parsers([cli.load("get")])
copycat.open("data", shared=True, resources=[])
ADAPTERS["copycat.map"]
"""
LOADED = 'print(*(name.removeprefix("copycat.") for name in sys.modules if name.startswith("copycat.")))'
SERVERS = (
    "raft.core",
    "raft.machine",
    "raft.server",
    "replica",
    "builtin_resources",
    "access",
    "backups",
    "web",
    "etcd",
)
KINDS = ("atomic", "collections", "coordination", "group", "adapters")


def loaded(program: str, *rooms: str) -> set[str]:
    """The modules of these packages that a program has loaded in the end."""
    return {name for name in run(program + LOADED).split() if name.startswith(rooms)}


@pytest.mark.long
def test_short_lived_shared_directory_client_imports_no_server_modules() -> None:
    """Importing them would double the start-up time. `ReplicaHost.schedule_server_import` loads them later."""
    # The metadata says whether the directory has other voters, and has the options of the last serving process.
    for program in (SHORT, GET):
        assert loaded(program, "shared.copycat", *SERVERS) == {"shared.copycat"}
        assert loaded(program, "io.storage") == {
            *("io.storage", "io.storage.storage", "io.storage.disk", "io.storage.locks", "io.storage.metadata"),
            "io.storage.byte_locks",
        }


@pytest.mark.long
def test_map_command_imports_no_other_resource_types() -> None:
    assert loaded(GET, *KINDS) == {
        *("collections", "collections.map", "collections.map_machine", "collections.watching"),
        *("collections.reading", "collections.recording_dict", "adapters.key_argument"),
        *("collections.views", "collections.prefix_history"),
        *("collections.watched_machine", "adapters", "adapters.base", "adapters.map", "adapters.json_form"),
    }


@pytest.mark.long
def test_lazy_names_resolve_to_the_real_objects() -> None:
    assert copycat.CopycatReplica is CopycatReplica
    assert raft.RaftServer is RaftServer
    assert copycat.Storage is Storage
    assert raft.RaftConfig is RaftConfig
    assert run(
        "from copycat import *; from copycat.raft import *; print(CopycatReplica.__name__, Status.__name__)"
    ) == ("CopycatReplica Status\n")


def test_unknown_name_raises_the_standard_attribute_or_import_error() -> None:
    with pytest.raises(AttributeError, match=r"^module 'copycat' has no attribute 'CopycatReplicant'$"):
        _ = copycat.CopycatReplicant  # type: ignore[attr-defined]  # just that
    with pytest.raises(ImportError, match=r"cannot import name 'Servant' from 'copycat\.raft'"):
        from copycat.raft import Servant  # type: ignore[attr-defined]  # noqa: F401  # likewise


def test_dir_lists_lazy_names_before_they_are_loaded() -> None:
    assert run("import copycat; print('CopycatReplica' in dir(copycat), 'CopycatReplica' in vars(copycat))") == (
        "True False\n"
    )


# -- the garbage collector is as it was after a pause ------------------------------------------------------------------


def fail_while_paused() -> None:
    with paused_collector():
        assert not gc.isenabled()
        raise ValueError("within")


@pytest.mark.parametrize("runs", [True, False])
def test_gc_state_is_restored_after_a_pause_even_on_error(runs: bool) -> None:
    was_enabled = gc.isenabled()
    try:
        (gc.enable if runs else gc.disable)()
        with pytest.raises(ValueError, match="within"):
            fail_while_paused()
        assert gc.isenabled() is runs
    finally:
        (gc.enable if was_enabled else gc.disable)()
