"""The states of a grant: the table in the docstring of `GrantState`, and the events that cause each transition."""

import ast
import asyncio
import re
from pathlib import Path

import pytest

import copycat
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.coordination.claims import BODY_EXIT_GRACE_SECONDS, GrantState, LossCause
from copycat.coordination.wait_queue import RELEASE
from copycat.errors import LockLostError
from tests.support.claims import client, handles
from tests.support.replicas import Replicas
from tests.support.virtual_time import virtual
from tests.support.waiting import turns

SOURCE = Path(copycat.__file__).parent
CLAIMS = SOURCE / "coordination" / "claims.py"

TRANSITIONS = {
    "_to_released": lambda grant, why: grant._to_released(why),
    "_to_lost": lambda grant, why: grant._to_lost(why, LossCause.SHUTDOWN),
    "_to_revoked": lambda grant, _: grant._to_revoked(),
    "_to_lost_before_release": lambda grant, _: grant._to_lost_before_release(),
}
TRANSITIONS_TO_REACH = {
    GrantState.HELD: [],
    GrantState.RELEASED: ["_to_released"],
    GrantState.LOST: ["_to_lost"],
    GrantState.REVOKED: ["_to_lost", "_to_revoked"],
}


@pytest.fixture
def replicas():
    return Replicas(DistributedLock, DistributedQueue)


async def acquire(lock, state=GrantState.HELD):
    """Acquire `lock` without a block, and return its grant in `state`."""
    grant = lock.guard(await lock.lock())
    for name in TRANSITIONS_TO_REACH[state]:
        TRANSITIONS[name](grant, "the first reason")
    assert grant._state is state
    return grant


# -- the table ---------------------------------------------------------------------------------------------------------


def documented_table():
    """Return each cell of the docstring's table, by the name of its state and of its method."""
    lines = [line.strip() for line in GrantState.__doc__.splitlines()]
    header, _, *rows = [[cell.strip(" `") for cell in line[1:-1].split("|")] for line in lines if line.startswith("|")]
    return {(row[0], method): cell for row in rows for method, cell in zip(header[1:], row[1:], strict=True)}


@pytest.mark.parametrize("method", TRANSITIONS)
@pytest.mark.parametrize("state", GrantState)
async def test_transition_follows_the_documented_table(locks, state, method):
    grant = await acquire(locks[0], state)
    before = grant._state, grant._loss_reason, grant._loss_cause
    TRANSITIONS[method](grant, "the second reason")

    cell = documented_table()[state.name, method]
    if cell == "-":
        assert (grant._state, grant._loss_reason, grant._loss_cause) == before
    else:
        reason, cause = {
            "_to_released": ("the second reason", None),
            "_to_lost": ("the second reason", LossCause.SHUTDOWN),
            "_to_revoked": ("the first reason", LossCause.SHUTDOWN),
            "_to_lost_before_release": ("it was no longer held when it was released", None),
        }[method]
        assert (grant._state, grant._loss_reason, grant._loss_cause) == (GrantState[cell], reason, cause)


@pytest.mark.parametrize(
    ("state", "true_properties"),
    [
        (GrantState.HELD, set()),
        (GrantState.RELEASED, {"lost", "_has_ended", "_is_released"}),
        (GrantState.LOST, {"lost", "_has_ended", "_is_known_lost"}),
        (GrantState.REVOKED, {"lost", "_has_ended", "_is_known_lost", "_has_ended_on_servers"}),
    ],
)
async def test_properties_follow_from_the_state(locks, state, true_properties):
    grant = await acquire(locks[0], state)
    names = "lost", "_has_ended", "_is_released", "_is_known_lost", "_has_ended_on_servers"
    assert {name for name in names if getattr(grant, name)} == true_properties


# -- the events that cause the transitions -----------------------------------------------------------------------------


async def test_unlock_releases_the_grant_and_a_later_loss_changes_nothing(locks):
    grant = await acquire(locks[0])
    await locks[0].unlock()
    client(locks[0]).lose()
    assert (grant.lost, grant._state) == (True, GrantState.RELEASED)


async def test_refused_unlock_makes_a_released_grant_lost(locks):
    grant = await acquire(locks[0])
    await locks[0].command(RELEASE, grant.token)  # without the handle's knowledge
    with pytest.raises(LockLostError):
        await locks[0].unlock()
    assert grant._state is GrantState.LOST


async def test_refused_release_at_the_end_of_a_block_makes_the_grant_lost(locks):
    with pytest.raises(LockLostError):
        async with locks[0].hold() as grant:
            await locks[0].command(RELEASE, grant.token)
    assert grant._state is GrantState.LOST


async def test_lost_grant_is_revoked_only_when_its_block_exits(locks):
    with pytest.raises(LockLostError):  # noqa: PT012
        async with locks[0].hold() as grant:
            client(locks[0]).lose()
            assert grant._state is GrantState.LOST
    assert grant._state is GrantState.REVOKED


@virtual
async def test_expired_lease_revokes_the_grant_of_a_block_that_continues(replicas):
    (lock,) = await handles(replicas, DistributedLock, 1)
    with pytest.raises(LockLostError):  # noqa: PT012
        async with lock.hold(lease=1) as grant:
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(2)
            assert (grant._state, grant._loss_cause) == (GrantState.LOST, LossCause.LEASE_EXPIRED)
            await asyncio.sleep(BODY_EXIT_GRACE_SECONDS + 0.1)
            assert grant._state is GrantState.REVOKED


async def test_deleting_the_lock_revokes_the_grant_before_its_holder_is_told(locks):
    grant = await acquire(locks[0])
    seen = []
    grant._set_end_callback(lambda: seen.append(grant._state))
    await locks[1].delete()
    await turns()
    assert seen == [GrantState.REVOKED]


@pytest.mark.parametrize(
    ("before", "after"), [(GrantState.HELD, GrantState.RELEASED), (GrantState.LOST, GrantState.REVOKED)]
)
async def test_abandoning_a_granted_request_ends_the_grant(locks, before, after):
    grant = await acquire(locks[0], before)
    locks[0]._abandon_request(grant._request_id)
    assert grant._state is after


# -- the cause of a loss, and not its text, decides --------------------------------------------------------------------


async def test_closing_the_handle_is_a_shutdown_but_a_loss_with_the_same_text_is_not(locks):
    closed = await acquire(locks[0])
    await locks[0].close()
    other = await acquire(locks[1])
    locks[1]._forfeit(other, closed._loss_reason)
    assert (closed._is_ended_by_shutdown, other._is_ended_by_shutdown) == (True, False)


@pytest.mark.parametrize(("cause", "next_attempt"), [(LossCause.LEASE_EXPIRED, 2), (LossCause.SHUTDOWN, 1), (None, 1)])
async def test_lost_item_uses_up_an_attempt_only_if_the_cause_is_its_lease(replicas, cause, next_attempt):
    (queue,) = await handles(replicas, DistributedQueue, 1)
    await queue.put("item")
    with pytest.raises(LockLostError):
        async with queue.take() as job:
            queue._forfeit(job, "its lease has expired", cause)
    async with queue.take() as job:
        assert job.attempt == next_attempt


# -- only the transitions assign the state -----------------------------------------------------------------------------


def attributes_named(names, tree):
    return [node for node in ast.walk(tree) if isinstance(node, ast.Attribute) and node.attr in names]


def sources_with(word):
    """Return the text of each source file that contains `word`, by its path."""
    return {path: text for path in SOURCE.rglob("*.py") if word in (text := path.read_text("utf-8"))}


def test_only_the_methods_of_the_table_assign_the_state():
    assigning = {
        function.name
        for function in ast.walk(ast.parse(CLAIMS.read_text("utf-8")))
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        and any(re.search(r"\._ends(\[0\] =|\.| =)", ast.unparse(each)) for each in function.body)
    }
    assert assigning - {"__init__"} == {method for _, method in documented_table()} == {*TRANSITIONS}


def test_other_modules_neither_read_nor_assign_the_state():
    assert [*sources_with("GrantState")] == [*sources_with("._loss_cause")] == [CLAIMS]
    # Other classes have a `_state` too, so only the modules that work with grants are searched.
    users = sources_with("from copycat.coordination")
    assert [path for path, text in users.items() if re.search(r"\._state\b", text)] == [CLAIMS]


def test_reason_of_a_loss_is_only_put_into_messages():
    problems = []
    for path, text in sources_with("._loss_reason").items():
        tree = ast.parse(text)
        formatted = {node.value for node in ast.walk(tree) if isinstance(node, ast.FormattedValue)}
        problems += [
            f"{path.name}:{use.lineno}"
            for use in attributes_named(["_loss_reason"], tree)
            if use not in formatted and not (path == CLAIMS and isinstance(use.ctx, ast.Store))
        ]
    assert problems == []
