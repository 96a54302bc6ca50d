"""Helpers for the tests of writes under a lock that is lost."""

import pytest

from copycat import blocking
from copycat.errors import LockLostError, Outcome
from tests.support.waiting import wait_until


def start_ending_session(client):
    """Leave the client as after a pause: it doubts its session, which the servers end before any further command."""
    engine = client._engine
    engine.leave_direct_mode()
    engine.session._outbox.append(client.farewell)
    engine.session.mark_possibly_expired(engine._now(), moves_commands=True)
    engine._flush()


async def replace_session(client):
    old = client.session_id
    start_ending_session(client)
    await wait_until(lambda: client.session_id not in (0, old))


def lose(cc):
    cc._bridge.wait(replace_session, cc._bridge._client)


def assert_refused(write, *arguments):
    with pytest.raises(LockLostError) as raised:
        write(*arguments)
    assert raised.value.outcome is Outcome.NOT_APPLIED


def reported_at_exit(kind=LockLostError, message="was lost"):
    return pytest.raises(kind, match=message)


@pytest.fixture
def lock(cc):
    return cc.create("lock", blocking.DistributedLock)


@pytest.fixture
def stock(cc):
    return cc.create("stock", blocking.DistributedMap[str, int])


def doubt(cc):
    """Leave the client as after an outage: it has given up its locks, which the servers still keep for it."""
    cc._bridge.wait(cc._bridge._client.give_up, "an outage")
