"""An earlier release and this release implement the same state machine, at the levels that both support.

For any log, their replicas produce the same results, events and states at every index, even after one installs a
snapshot of the other.
"""

from random import Random

import pytest
from tools.release.commits import COMMITS, PREVIOUS_COMMIT
from tools.release.released import HERE, Release, released

from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.wire import encode_msgpack
from tests.releases.machines.twins import Twin
from tests.resource.histories import COMMANDS, History, long_plan

pytestmark = pytest.mark.timeout(180)  # hashes every state of four replicas

SHIPPED = ["map", "set", "value", "lock", "election", "topic"]
SINCE_0_2 = ["number", "permits", "queue", "etcd"]
STEPS = 600
ACTS = [
    [act, "user/admin", "1", arguments]
    for act, *arguments in (
        *(
            (act, "ann", path, rights)
            for act in (AdminCommand.GRANT, AdminCommand.REVOKE)
            for path in ("", "map", "etcd")
            for rights in (1, 2, 6)
        ),
        *((AdminCommand.MODE, mode) for mode in ("watch", "on", "off")),
        *(
            (AdminCommand.END_SESSION, 5),
            (AdminCommand.REVOKE_CERTIFICATE, "ann", "4F"),
            (AdminCommand.SHOW,),
            (AdminCommand.LOG,),
        ),
        (AdminCommand.REVOKE_CERTIFICATE, "bob", "4F"),
    )
]
"""The admin commands that the logs contain."""


def parametrize_resource_types(kinds: list[str]) -> pytest.MarkDecorator:
    """Parametrize a test with each resource type alone, which is slow, and with all types in one log.

    The combined log finds the same bugs, except those of grants at the same index, so CI runs only locks alone.
    """
    alone = [pytest.param([kind], marks=[pytest.mark.nightly] * (kind != "lock"), id=kind) for kind in kinds]
    return pytest.mark.parametrize("kinds", [pytest.param(kinds, id="all"), *alone])


def parametrize_releases(commits: list[str]) -> pytest.MarkDecorator:
    """Parametrize a test with these releases, of which CI runs only the previous one."""
    cases = [pytest.param(each, marks=[pytest.mark.nightly] * (each != PREVIOUS_COMMIT)) for each in commits]
    return pytest.mark.parametrize("commit", cases, ids=COMMITS.get)


@pytest.mark.long
@parametrize_releases([*COMMITS])
@parametrize_resource_types(SHIPPED)
def test_replicas_of_two_releases_agree_at_every_index(kinds: list[str], commit: str) -> None:
    assert_same(kinds, released(commit), {})


@pytest.mark.long
@parametrize_releases([*COMMITS][1:])
@parametrize_resource_types(SHIPPED + SINCE_0_2)
def test_replicas_agree_at_highest_levels_of_earlier_release(kinds: list[str], commit: str) -> None:
    old = released(commit)
    assert_same(kinds, old, Twin(old).levels)


def assert_same(kinds: list[str], old: Release, levels: dict[str, int]) -> None:
    """Assert that both releases apply a log identically at these levels, also after exchanging snapshots."""
    history, random = History(kinds, levels=levels), Random(" ".join(kinds))
    for number, (verb, *arguments) in enumerate(long_plan(random, kinds, STEPS)):
        getattr(history, verb)(*arguments)
        if number % 20 == 0 and levels.get(CORE_LEVEL_NAME, Level.FIRST) >= Level.ACCESS:
            history.log.append(ItemKind.ACCESS, 0, 0, 0, 1, encode_msgpack(random.choice(ACTS)))
    twins = [Twin(HERE), Twin(old)]

    for number, block in enumerate(history.log.blocks):
        if number == STEPS // 2:
            twins += [Twin(HERE).install_snapshot(twins[1]), Twin(old).install_snapshot(twins[0])]
        first, *others = [twin.apply(block) for twin in twins]
        for other in others:
            assert other == first, f"at index {block.first_index}"


@pytest.mark.parametrize("kind", SHIPPED + SINCE_0_2)
def test_workload_covers_every_command_of_builtin_resources(kind: str) -> None:
    history = History([kind], levels={})

    assert history.executor.machines.hosts[history.target(kind)].table.commands.keys() == COMMANDS[kind].keys()
