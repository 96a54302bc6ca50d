"""`copycat import`: writes the contents of an export file into a cluster."""

import asyncio
import os
import sys
from argparse import Namespace
from contextlib import AsyncExitStack

from copycat.cli.command import (
    ADDRESSES_ARGUMENT,
    JSON_FLAG,
    MEMBERS_OR_DIRECTORY_SETTING,
    TLS_SETTING,
    Argument,
    Setting,
    SettingError,
    Subcommand,
    import_resource_classes,
    make_boolean_setting,
    make_timeout_setting,
    print_result,
    suppress_logging,
)
from copycat.cli.files import KEEP_LIFETIMES_SETTING, describe_file_age, rereadable_input_path
from copycat.cli.servers import EmptyFolderError, open_cluster_location, require_cluster_location
from copycat.client import CopycatClient
from copycat.errors import CopycatError, StorageError
from copycat.portable.importing import INCOMPLETE_NOTE_PREFIX, Import, import_state, verify_export
from copycat.raft.protocol.rights import escape_unprintable
from copycat.util.threads import to_thread

SETTINGS = (
    MEMBERS_OR_DIRECTORY_SETTING,
    TLS_SETTING,
    make_boolean_setting("merge", "overwrite existing entries, and keep the others; add all items to queues"),
    make_boolean_setting("replace", "clear the imported resources first", is_destructive=True),
    Setting(
        name="resources",
        metavar="MODULE:CLASS",
        is_list=True,
        default=(),
        help="a custom resource class that implements import_state; may be repeated",
    ),
    make_boolean_setting("skip", "skip what the cluster cannot store, such as resources of unknown types"),
    KEEP_LIFETIMES_SETTING,
    make_timeout_setting(30.0, "how long to wait for each response, once connected (default: 30)"),
)

EPILOG = """\
example: copycat import state.jsonl 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003

The whole file is verified before anything is written. Existing resources must be empty, or have no entries that are
not in the file, unless --merge or --replace is given. If it is interrupted, the command says how to continue.
Resources that are not in the file are not changed. Lifetimes and delays are shortened by the age of the file.

JSON: resources, entries, skipped, age (in seconds) and expired.

exit status: 0 success; 1 failed (the message says whether any data was written); 2 usage error; 3 the cluster refused,
or did not respond.
"""


class ImportProgress:
    """Counts the imported entries, and shows the count on stderr if that is a terminal."""

    def __init__(self) -> None:
        self.entries_written = 0
        self.advice: str | None = None  # what to say if the command ends early; None if nothing was written

    def update(self, written: int) -> None:
        self.entries_written = written
        if sys.stderr.isatty():
            print(f"\r{written:,} entries", end="", file=sys.stderr, flush=True)

    def clear(self) -> None:
        if self.entries_written and sys.stderr.isatty():
            print("\r\033[K", end="", file=sys.stderr, flush=True)


@Subcommand(
    summary="load an export into a cluster",
    settings=SETTINGS,
    epilog=EPILOG,
    arguments=(
        Argument("file", metavar="FILE", help="a file that copycat export wrote; - reads stdin"),
        ADDRESSES_ARGUMENT,
        JSON_FLAG,
    ),
)
def import_(options: Namespace) -> int:
    """Verify the export file, import it into the cluster, and print a summary."""
    require_cluster_location(options)
    if options.merge and options.replace:
        raise SettingError("give either --merge or --replace, to keep or to remove the existing entries")
    progress = ImportProgress()
    try:
        with suppress_logging(), rereadable_input_path(options.file) as source:
            # Fail early, before connecting to a server.
            if not os.path.exists(source):
                raise StorageError(f"{source} cannot be read: No such file or directory")
            done = asyncio.run(_import(options, source, progress))
    except KeyboardInterrupt:
        print(f"interrupted. {progress.advice or 'Nothing was written'}", file=sys.stderr)
        raise
    except CopycatError as error:
        if progress.advice:
            written = f"{progress.entries_written:,} entries or more are written. " if progress.entries_written else ""
            error.args = (f"{error}. {written}{progress.advice}",)
        raise
    finally:
        progress.clear()
    skipped = f"; skipped: {', '.join(done.skipped)}" if done.skipped else ""
    text = f"{options.file}: written; resources {done.resources:,}, entries {done.entries:,}{skipped}"
    if not options.keep_lifetimes:
        text += f"; {describe_file_age(done.age, done.expired)}"
    print_result(
        options,
        escape_unprintable(text),
        {
            "resources": done.resources,
            "entries": done.entries,
            "skipped": done.skipped,
            "age": done.age,
            "expired": done.expired,
        },
    )
    return 0


async def _import(options: Namespace, source: str, progress: ImportProgress) -> Import:
    async with AsyncExitStack() as stack:
        try:
            members, client_options = await stack.enter_async_context(open_cluster_location(options))
        except EmptyFolderError:
            # An invalid file must not leave an empty cluster, which `restore` would refuse and `backup` would accept.
            await to_thread(verify_export, source)
            members, client_options = await stack.enter_async_context(open_cluster_location(options, may_begin=True))
        client = await stack.enter_async_context(CopycatClient(members, timeout=options.timeout, **client_options))
        try:
            done = await import_state(
                client,
                source,
                merge=options.merge,
                replace=options.replace,
                resources=import_resource_classes(options.resources),
                skip=options.skip,
                keep_lifetimes=options.keep_lifetimes,
                on_progress=progress.update,
            )
        except BaseException as error:
            # Ctrl-C arrives here as a cancellation, which `asyncio.run` replaces with an exception without the note.
            notes = getattr(error, "__notes__", ())
            progress.advice = next((note for note in notes if note.startswith(INCOMPLETE_NOTE_PREFIX)), None)
            raise
        progress.advice = "The import is complete: do not repeat it"
        return done
