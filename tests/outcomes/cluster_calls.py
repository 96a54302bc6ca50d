"""The rows of the calls of a Copycat itself: paths, periodic jobs, permissions and backups."""

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path

from copycat.access import Mode, Right
from tests.outcomes.row import CACHE, MAP, SET, Bank, Kind, Row, name_of

on_copycat = partial(Row, uses_handle=False)

# -- paths -------------------------------------------------------------------------------------------------------------


def creation(variant, resource, **options):
    async def create(cell):
        return (await cell.cc.create("new", resource, **options, timeout=cell.timeout)).path

    return on_copycat(
        calls="Copycat.create", variant=variant, call=create, state=lambda cell: cell.observer.exists(cell.path("new"))
    )


async def get_path(cell):
    return (await cell.cc.get("bank", Bank, timeout=cell.timeout)).path


async def create_bank(cell):
    await cell.observer.create(cell.path("bank"), Bank)


def exists(cell):
    return cell.observer.exists(cell.path("main"))


deletion = partial(Row, state=exists, is_repeatable=False, uses_handle=False)
lookup = partial(on_copycat, kind=Kind.READ)

PATHS = [
    creation("", MAP),
    creation("own class", Bank),
    creation("not durable", MAP, durable=False),
    deletion(calls="Copycat.delete", call=lambda cell: cell.cc.delete("main", timeout=cell.timeout)),
    deletion(calls="Resource.delete", resource=Bank, call=lambda cell: cell.handle.delete(timeout=cell.timeout)),
    *(
        deletion(calls=name_of(each, "delete"), resource=each, call=lambda cell: cell.limited_handle.delete())
        for each in (MAP, SET, CACHE)
    ),
    lookup(calls="Copycat.get", prepare=create_bank, call=get_path),
    lookup(calls="Copycat.exists", call=lambda cell: cell.cc.exists("main", timeout=cell.timeout)),
    lookup(calls="Copycat.paths", call=lambda cell: cell.cc.paths(timeout=cell.timeout)),
]

# -- periodic jobs -----------------------------------------------------------------------------------------------------


async def run_job(cell):
    runs = []

    async def job():
        runs.append(None)

    cell.start_on_observer(cell.observer.run_periodic(cell.path("job"), job, every=10**9, coalesce=False))
    await asyncio.sleep(0.2)
    return runs


async def count_runs(cell):
    await asyncio.sleep(2)  # a leader starts an extra run within this time
    return len(cell.prepared)


async def start_job(cell):
    async def job():
        pass

    await cell.cc.start_periodic("job", job, every=10**9, coalesce=False)


START = lookup(calls="Copycat.start_periodic", call=start_job, is_repeatable=False, uses_default_timeout=True)
TRIGGER = on_copycat(
    calls="Copycat.trigger_periodic",
    prepare=run_job,
    call=lambda cell: cell.cc.trigger_periodic("job"),
    state=count_runs,
    is_repeatable=False,
    uses_default_timeout=True,
)

# -- permissions -------------------------------------------------------------------------------------------------------


def user(cell):
    return f"user-{cell.name}"


def serial(cell):
    return f"{cell.name}f"  # the names of cells are hexadecimal numbers


async def count_commands(cell, argument):
    """Count the commands in the audit log that have this argument. A repeated `grant` changes nothing else."""
    return sum(argument in each.arguments for each in (await cell.observer.access.log()).acts)


async def user_state(cell):
    rights = (await cell.observer.access.show()).users.get(user(cell))
    quotas = [each.limits.sessions for each in await cell.observer.access.quotas() if each.user == user(cell)]
    return rights, quotas, await count_commands(cell, user(cell))


async def certificate_state(cell):
    return serial(cell) in (await cell.observer.access.show()).revoked


async def mode_state(cell):
    return (await cell.observer.access.show()).mode, await count_commands(cell, "watch")


def grant_reading(cell):
    return cell.observer.access.grant(user(cell), "p", Right.READ, prepare=True)


async def result_type(cell, method):
    return type(await getattr(cell.cc.access, method)())  # the contents depend on the other cells


administration = partial(on_copycat, uses_default_timeout=True, uses_session=False)
on_user = partial(administration, prepare=grant_reading, state=user_state)

ACCESS = [
    on_user(calls="Access.grant", call=lambda cell: cell.cc.access.grant(user(cell), "p", Right.WRITE, prepare=True)),
    on_user(calls="Access.revoke", call=lambda cell: cell.cc.access.revoke(user(cell), "p"), is_repeatable=False),
    on_user(calls="Access.set_quota", call=lambda cell: cell.cc.access.set_quota(user=user(cell), sessions=5)),
    on_user(
        calls="Access.revoke_certificate",
        call=lambda cell: cell.cc.access.revoke_certificate(user(cell), serial(cell)),
        state=certificate_state,
    ),
    administration(
        calls="Access.set_mode",
        call=lambda cell: cell.cc.access.set_mode(Mode.WATCH),
        state=mode_state,
        is_cluster_wide=True,
    ),
    *(
        administration(calls=f"Access.{each}", kind=Kind.READ, call=partial(result_type, method=each))
        for each in ("show", "quotas", "log")
    ),
]

# -- backups and the status --------------------------------------------------------------------------------------------


async def make_folder(cell):
    folder = cell.directory / cell.name
    folder.mkdir()
    return folder


async def back_up(cell):
    backup = await cell.cc.backup(cell.prepared / "backup", force=True, timeout=cell.timeout)
    return Path(backup.path).stat().st_size == backup.size


async def list_files(cell):
    return sorted(each.name for each in cell.prepared.iterdir())


async def count_members(cell):
    return len((await cell.cc.status())["members"])


async def is_live(cell):
    return (await cell.cc.health()).live


BACKUP = on_copycat(calls="Copycat.backup", prepare=make_folder, call=back_up, state=list_files, uses_session=False)
STATUS = administration(calls="Copycat.status CopycatClient.status", kind=Kind.READ, call=count_members)

CLUSTER_CALLS = [*PATHS, START, TRIGGER, *ACCESS, BACKUP, STATUS, replace(STATUS, calls="Copycat.health", call=is_live)]
