"""`copycat export`: writes the contents of a cluster's resources as JSON Lines."""

import asyncio
import json
import sys
from argparse import Namespace
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from copycat.cli.command import (
    ADDRESSES_ARGUMENT,
    CLUSTER_SETTINGS,
    FORCE_SETTING,
    Argument,
    Setting,
    SettingError,
    Subcommand,
    make_timeout_setting,
)
from copycat.cli.files import is_stdout, rereadable_input_path, writable_output_path
from copycat.cli.servers import open_cluster_location
from copycat.errors import StorageError
from copycat.portable.exporting import BACKUP_FILE_NAME, AtomicFileWriter, Export, temporary_directory, write_export
from copycat.raft.client.client import BACKUP_SECONDS, RaftClient
from copycat.raft.protocol.rights import escape_unprintable

SETTINGS = (
    *CLUSTER_SETTINGS,
    Setting(name="backup", metavar="FILE", help="export this backup instead of a running cluster; - is stdin"),
    Setting(
        name="names",
        metavar="PATH",
        is_list=True,
        default=(),
        help="only resources at these paths, which may contain * and ?; may be repeated",
    ),
    Setting(
        name="type",
        metavar="TYPE",
        is_list=True,
        default=(),
        help="only resources of these types: map, set, value, or the name of a custom type; may be repeated",
    ),
    Setting(name="output", metavar="FILE", help="write to this file instead of stdout; it appears once it is complete"),
    FORCE_SETTING,
    make_timeout_setting(BACKUP_SECONDS, "how long to wait for a leader, and for each of its responses (default: 30)"),
)

EPILOG = """\
example: copycat export 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003 > state.jsonl

The export contains every write that was acknowledged before the command started. The cluster keeps working meanwhile.
Entries that are tied to a session are omitted; the first line of the export and stderr report how many. `copycat
import` loads the export into another cluster.

JSON: path, index, resources, entries and left_out. The summary goes to stderr, or to stdout with --output.

exit status: 0 success; 1 failed (see the message); 2 usage error; 3 the cluster refused, or did not respond.
"""

OMITTED_DATA_LABELS: Final = {
    "ephemeral": "ephemeral entries",
    "locks": "locks",
    "elections": "elections",
    "topics": "topics",
    "timers": "timers of your own state machines",
}
"""The label in the summary for each category of data that an export omits."""

OMITTED_RULES: Final = ("permissions", "revoked certificates", "quotas")
"""The categories of `Export.left_out` that an operator must set up again in the importing cluster."""


@Subcommand(
    summary="write the contents of resources as JSON Lines",
    settings=SETTINGS,
    epilog=EPILOG,
    arguments=(
        ADDRESSES_ARGUMENT,
        Argument("--json", action="store_true", help="print the summary as one JSON object"),
    ),
)
def export(options: Namespace) -> int:
    """Export a running cluster or a backup file, and print a summary."""
    # --members does not conflict with --backup, because it may be set in the environment for other commands.
    named = options.addresses or options.members
    if not (named or options.backup) or (options.addresses and options.backup):
        raise SettingError("name either the members: copycat export host:port,...; or a backup: --backup FILE")
    with nullcontext() if _writes_to_stdout(options) else writable_output_path(options.output) as path:
        result = _export(options, None if path is None else AtomicFileWriter(path, force=options.force))
    print(format_summary(result, options), file=sys.stderr if _writes_to_stdout(options) else sys.stdout)
    return 0


def _writes_to_stdout(options: Namespace) -> bool:
    """Return whether the export is streamed to stdout instead of written to a file."""
    return not options.output or is_stdout(options.output)


def _export(options: Namespace, target: AtomicFileWriter | None) -> Export:
    if options.backup:
        with rereadable_input_path(options.backup) as backup:
            return _export_backup(backup, target, options)
    with temporary_directory() as directory:
        backup = str(Path(directory) / BACKUP_FILE_NAME)
        asyncio.run(_fetch_backup(backup, options))
        return _export_backup(backup, target, options)


async def _fetch_backup(backup: str, options: Namespace) -> None:
    async with open_cluster_location(options) as (members, way):
        await RaftClient(members, **way).backup(backup, timeout=options.timeout)


def _export_backup(backup: str, target: AtomicFileWriter | None, options: Namespace) -> Export:
    with nullcontext() if target is None else target:
        write = _write_to_stdout if target is None else target.write
        return write_export(backup, write, names=options.names, types=options.type)


def _write_to_stdout(lines: bytes) -> None:
    if sys.stdout is None:
        raise StorageError("stdout is closed: name a file with --output")
    if sys.stdout.isatty():
        lines = b"\n".join(map(_escape_for_terminal, lines.split(b"\n")))
    try:
        sys.stdout.buffer.write(lines)
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        raise
    except OSError as error:
        raise StorageError(f"stdout cannot be written: {error.strerror}; the export is incomplete") from error


def _escape_for_terminal(line: bytes) -> bytes:
    """Return equivalent JSON without the control characters and bidirectional overrides that JSON allows in text."""
    text = line.decode()
    if text.isprintable():
        return line
    return "".join(each if each.isprintable() else json.dumps(each)[1:-1] for each in text).encode()


def format_summary(result: Export, options: Namespace) -> str:
    """Format the summary of an export as text, or as JSON with --json."""
    if options.json:
        found = {
            "index": result.index,
            "resources": result.resources,
            "entries": result.entries,
            "left_out": result.left_out,
        }
        return json.dumps({"path": options.output, **found})
    left_out = ", ".join(
        f"{words} {result.left_out[each]:,}" for each, words in OMITTED_DATA_LABELS.items() if result.left_out.get(each)
    )
    summary = (
        f"{escape_unprintable(options.output or 'exported')}: the state at index {result.index}; resources "
        f"{result.resources:,}, entries {result.entries:,}" + (f"; left out: {left_out}" if left_out else "")
    )
    if rules := [each for each in OMITTED_RULES if each in result.left_out]:
        summary += (
            f"\nnot exported: {', '.join(rules)}. Note them with `copycat access show` and `copycat quota`, and set "
            "them up in the importing cluster before its programs start"
        )
    return summary
