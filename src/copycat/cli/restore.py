"""`copycat restore`: creates the data directories of a new cluster from a backup."""

import asyncio
import random
import shlex
import sys
from argparse import Namespace
from datetime import UTC, datetime
from pathlib import Path

from copycat.cli.command import JSON, Argument, Setting, SettingError, Subcommand, switch, tell
from copycat.cli.files import readable
from copycat.cli.inspect import MACHINE_SETTINGS, machines_of_options
from copycat.io.serializer import Serializer
from copycat.io.storage.storage import ReadOnlyDisk, Storage
from copycat.io.transport.local import LocalTransport
from copycat.portable.exporting import temporary_directory, write_export
from copycat.raft.offline.restore import read_backup, require_free, write_directory
from copycat.raft.protocol.members import ALONE, Member, parse_members
from copycat.raft.protocol.rights import Mode
from copycat.raft.server.server import RaftServer
from copycat.util.clock import SystemClock
from copycat.util.place import directory_of

SETTINGS = (
    switch("check", "write nothing: check that the backup can be restored, and show its contents"),
    Setting(name="id", help="the member to restore, which must be in --members"),
    Setting(
        name="members",
        metavar="LIST",
        help="every member of the new cluster: a=host:port,b=host:port,...",
        is_required=True,
        unless="check",
    ),
    Setting(
        name="data",
        metavar="DIR",
        parse=directory_of,
        help="the data directory to create, which must be new or empty",
        is_required=True,
        unless="check",
    ),
    switch("all", "create the directories of all members on this host, each named after its id, under --data"),
    switch(
        "without-permissions",
        "turn permissions off in the new cluster, for example if it has no certificates; use for all members or none",
    ),
    *MACHINE_SETTINGS,
)

EPILOG = """\
example: copycat restore monday.backup --id a --members a=10.0.0.1:5001,b=10.0.0.2:5001,c=10.0.0.3:5001 --data data/a

Run this once for each member, on its host, with the same backup and the same --members. Then start the members. They
form a new cluster with the state of the backup, but without its sessions: locks are free, and ephemeral entries are
removed. The new cluster's fencing tokens are higher than all tokens of the old cluster. Stop the old cluster first, or
its clients will continue to use it.

With --check, the command restores the backup into a temporary directory, starts a single member there that accepts no
connections, and then removes both: `copycat restore monday.backup --check`.

If the command is interrupted, run it again. Members that were restored by different releases, or from different files,
cannot form a cluster.

JSON: backup_index, index, begins_with and directories; with --check path, index, cluster_id, written, resources and
entries.

exit status: 0 success; 1 refused, and nothing was written (see the message); 2 usage error.
"""

PERMISSIONS = """\
permissions are on in this state: clients need certificates, and that of user admin may do everything. Where there are
none, as in a test, restore every member with --without-permissions."""

UNSURE = """\
The clock of this host is behind the backup. If this backup or a later one was restored before, the fencing
tokens issued since then may be repeated: set the clock and restore again."""


@Subcommand(
    summary="create a new cluster from a backup",
    settings=SETTINGS,
    epilog=EPILOG,
    arguments=(
        Argument("file", metavar="FILE", help="a backup, or a snapshot from a data directory; - is stdin"),
        JSON,
    ),
)
def restore(options: Namespace) -> int:
    """Restore a backup into new data directories, or only verify it with --check."""
    with readable(options.file) as path:
        return check(options, path) if options.check else _restore(options, path)


def _restore(options: Namespace, path: str) -> int:
    members = parse_members(options.members)
    chosen = _chosen(options, members)
    storages = {member: Storage(Path(options.data) / member.id if options.all else options.data) for member in chosen}
    restored = read_backup(
        ReadOnlyDisk(),
        path,
        machines_of_options(options),
        Serializer(),
        SystemClock().wall_ms(),
        without_permissions=options.without_permissions,
    )
    for storage in storages.values():
        require_free(storage, restored)
    try:
        for member, storage in storages.items():
            write_directory(storage, restored, member, members, random.SystemRandom())
    except KeyboardInterrupt:
        print("interrupted: not every member is restored; run the same command again", file=sys.stderr)
        raise
    if restored.gap.is_unsure:
        print(UNSURE, file=sys.stderr)
    needs_certificates = restored.executor.access.mode == Mode.ON
    if needs_certificates:
        print(PERMISSIONS, file=sys.stderr)
    made = {member.id: storage.directory for member, storage in storages.items()}
    if options.json:
        told = {"backup_index": restored.backup.index, "index": restored.base.index, "directories": made}
        return tell(options, "", told | {"begins_with": restored.digest.hex()})
    print(
        f"{options.file}: the state at index {restored.backup.index} of cluster "
        f"{restored.backup.cluster_id.hex()[:8] or 'unknown'} continues after index {restored.gap.last_index} in "
        f"{', '.join(made.values())}"
    )
    listed = ",".join(map(str, members))
    own = [part for each in options.resources for part in ("--resources", each)]
    if options.machine is not None:
        print(f"when every member is restored, start your own program on each, with members {listed}")
        return 0
    print("when every member is restored, start each:")
    for name, directory in made.items():
        tls = ["--tls", f"{name}.pem"] if needs_certificates else []
        words = ["copycat", "server", "--id", name, "--members", listed, "--data", directory, *tls, *own]
        print(f"  {shlex.join(words)}")
    return 0


def check(options: Namespace, path: str) -> int:
    """Verify a backup by restoring it into a temporary directory and starting a server there, and print a summary."""
    make_machines = machines_of_options(options)
    restored = read_backup(ReadOnlyDisk(), path, make_machines, Serializer(), SystemClock().wall_ms())
    with temporary_directory() as directory:
        storage = Storage(directory, free_space_min=0)
        write_directory(storage, restored, ALONE, [ALONE], random.SystemRandom())
        asyncio.run(
            _start(RaftServer(ALONE, [ALONE], machines=make_machines, storage=storage, transport=LocalTransport()))
        )
    backup = restored.backup
    wall_ms = restored.executor.context.wall_ms
    time = datetime.fromtimestamp(wall_ms / 1000, UTC).isoformat(sep=" ", timespec="seconds") if wall_ms else None
    held = None if options.machine is not None else write_export(path, len)
    # Count all resources except the catalog. The export's count would omit locks.
    resources = len(restored.executor.machines.hosts) - 1
    facts = {
        "path": options.file,
        "index": backup.index,
        "cluster_id": backup.cluster_id.hex(),
        "written": time,
        "resources": None if held is None else resources,
        "entries": None if held is None else held.entries,
    }
    text = (
        f"{options.file} can be restored: the state at index {backup.index} of cluster "
        f"{backup.cluster_id.hex()[:8] or 'unknown'}"
        + (f", last written at {time}" if time else "")
        + (f"; resources {resources:,}, entries {held.entries:,}" if held is not None else "")
    )
    return tell(options, text, facts)


async def _start(server: RaftServer) -> None:
    """Start the server, wait until it has loaded its directory and become leader, and stop it again."""
    async with server:
        pass


def _chosen(options: Namespace, members: tuple[Member, ...]) -> list[Member]:
    if options.all == (options.id is not None):
        raise SettingError("say which member to make: either --id, or --all for one host")
    chosen = [member for member in members if options.all or member.id == options.id]
    if not chosen:
        raise SettingError(f"--id {options.id} is not one of the members: {', '.join(each.id for each in members)}")
    return chosen
