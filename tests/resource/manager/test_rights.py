"""Tests of user permissions, which every member checks identically when it applies an operation.

Source: protocol §5.10.
"""

from typing import Any

import msgspec
import pytest

from copycat.collections import DistributedMap
from copycat.collections.map_machine import GET, LISTEN, PUT
from copycat.coordination import DistributedLock, DistributedTopic
from copycat.coordination.topic import LISTEN as TOPIC_LISTEN
from copycat.coordination.topic import PUBLISH
from copycat.coordination.wait_queue import ACQUIRE, GET_HOLDER_TOKEN, RELEASE, WAITING
from copycat.errors import Outcome
from copycat.io.serializer import Serializer
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.entries import ItemKind, SessionEndReason, pack_item
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.rights import AdminCommand, Caller, Right
from copycat.raft.protocol.state_machine import GAP
from copycat.raft.protocol.wire import encode_msgpack
from copycat.resource import Commit, Executor, StateMachine, command, query
from copycat.resource.operations import CATALOG, CREATE, DELETE, EXISTS, PATHS, RIGHTS, SESSIONS_BY_ID
from copycat.resource.operations import GET as FIND
from copycat.testing import StateMachineHarness
from tests.resource.manager.rights import ADMIN, Users, kinds

ANN = Caller("user/ann", "2")
DENIED, ABSENT = "PermissionDeniedError", "UnknownResourceError"
MAP = ["copycat.map", 1, 1]


def put(target: int, key: bytes = b"k", value: bytes = b"v") -> list[Any]:
    return [target, 1, PUT, key, value, 0, 0]


def get(target: int, key: bytes = b"k") -> list[Any]:
    return [target, 1, GET, key]


@pytest.fixture
def users() -> Users:
    """Permissions are on: ann reads all of `shop`, and writes `shop/carts`; there are maps at both, and at `bank`."""
    users = Users()
    admin = users.session("admin")
    for path in ("shop/prices", "shop/carts", "bank"):
        users.create(admin, path, DistributedMap)
    users.allow("ann", "shop", Right.READ)
    users.allow("ann", "shop/carts", Right.WRITE | Right.LOCK)
    assert users.turn("on") is None
    return users


def target(users: Users, path: str) -> int:
    (entry,) = users.query(ADMIN, [CATALOG, 0, FIND, path])
    return int(entry[0])


def test_permission_covers_path_and_descendants_by_whole_segments() -> None:
    users = Users()
    users.allow("ann", "shop", Right.READ)
    users.turn("on")
    rights = users.executor.access.rights_of(ANN)

    assert [rights.rights_at(path) for path in ("shop", "shop/a", "shop/a/b", "shops", "shop2/a", "", "/shop")] == [
        *([Right.READ] * 3),
        *([0] * 4),
    ]


def test_missing_permission_is_denied_and_hidden_resource_appears_absent(users: Users) -> None:
    ann = users.session("ann")
    prices, carts, bank = (target(users, path) for path in ("shop/prices", "shop/carts", "bank"))

    (refusal,) = users.commands(ann, put(prices))
    assert (refusal.kind, refusal.outcome) == (DENIED, Outcome.NOT_APPLIED)
    assert "user/ann has no right to write at 'shop/prices'" in refusal.message
    assert kinds(users.commands(ann, put(carts), put(prices), put(bank), put(carts))) == ["", DENIED, ABSENT, ""]
    assert kinds(users.query(ANN, get(prices), get(carts), get(bank))) == ["", "", ABSENT]
    assert users.query(ADMIN, get(prices), get(carts), get(bank)) == [None, b"v", None]


def test_hidden_and_missing_resources_give_identical_errors(users: Users) -> None:
    ann, bank = users.session("ann"), target(users, "bank")

    hidden, absent = users.commands(ann, put(bank), put(999_999))

    assert (hidden.kind, hidden.outcome) == (absent.kind, absent.outcome)
    assert hidden.message.replace(str(bank), "") == absent.message.replace("999999", "")
    new, taken = users.commands(ann, [CATALOG, 0, CREATE, "new", *MAP], [CATALOG, 0, CREATE, "bank", *MAP])
    assert new.message.replace("new", "bank") == taken.message


def test_catalog_operations_respect_user_permissions(users: Users) -> None:
    ann = users.session("ann")

    paths, found, hidden, there, gone = users.query(
        ANN,
        [CATALOG, 0, PATHS, "", None, "", 1000],
        [CATALOG, 0, FIND, "shop/carts"],
        [CATALOG, 0, FIND, "bank"],
        [CATALOG, 0, EXISTS, "shop/prices"],
        [CATALOG, 0, EXISTS, "bank"],
    )
    assert (paths, found[1], hidden, there, gone) == (["shop/carts", "shop/prices"], "copycat.map", None, True, False)
    opened, denied, kept, unseen = users.commands(
        ann,
        [CATALOG, 0, CREATE, "shop/prices", *MAP],
        [CATALOG, 0, CREATE, "shop/new", *MAP],
        [CATALOG, 0, DELETE, "shop/carts", 0],
        [CATALOG, 0, DELETE, "bank", 0],
    )
    assert (opened[0], denied.kind, kept.kind, unseen) == (target(users, "shop/prices"), DENIED, DENIED, False)


def test_hidden_paths_do_not_count_toward_page_size(users: Users) -> None:
    (page,) = users.query(ANN, [CATALOG, 0, PATHS, "", None, "", 2])
    assert page == ["shop/carts", "shop/prices"]  # `bank` would have been the first


def test_guessing_id_of_resource_created_in_same_batch_does_not_bypass_permissions(users: Users) -> None:
    users.allow("ann", "mine", Right.CREATE)
    ann = users.session("ann")
    number = users.log.index + 1  # what the resource will be called

    entry, refused = users.commands(ann, [CATALOG, 0, CREATE, "mine", *MAP], put(number))

    assert (entry[0], refused.kind) == (number, DENIED)
    assert users.query(ADMIN, get(number)) == [None]


def test_revocation_takes_effect_in_the_middle_of_a_block(users: Users) -> None:
    ann, carts = users.session("ann"), target(users, "shop/carts")
    assert kinds(users.commands(ann, put(carts, b"a"))) == [""]
    revoke = encode_msgpack([AdminCommand.REVOKE, *ADMIN, ["ann", "shop/carts", int(Right.WRITE)]])
    body = users.batch(ann, put(carts, b"b")) + pack_item(ItemKind.ACCESS, 0, 0, 0, 1, revoke)

    users.apply(3, body + users.batch(ann, put(carts, b"c")))

    assert users.query(ADMIN, get(carts, b"a"), get(carts, b"b"), get(carts, b"c")) == [b"v", b"v", None]


def test_revoking_lock_permission_keeps_lock_held_until_session_expires(users: Users) -> None:
    admin, ann = users.session("admin"), users.session("ann")
    lock = users.create(admin, "shop/carts/lock", DistributedLock)
    (token,) = users.commands(ann, [lock, 1, ACQUIRE, 1, -1])
    assert token > 0
    assert users.commands(admin, [lock, 1, ACQUIRE, 1, -1]) == [WAITING]

    users.administer(AdminCommand.REVOKE, "ann", "shop/carts", Right.LOCK)

    assert users.query(ADMIN, [lock, 1, GET_HOLDER_TOKEN]) == [token]
    assert ann in users.executor.access.evicted_sessions  # no leader answers it: it expires
    assert kinds(users.commands(ann, [lock, 1, ACQUIRE, 2, -1])) == [DENIED]
    users.log.end(ann, expired=True)
    assert users.query(ADMIN, [lock, 1, GET_HOLDER_TOKEN])[0] > token
    assert not users.executor.access.evicted_sessions


def test_enabling_permissions_keeps_held_lock_and_allows_its_release() -> None:
    users = Users()
    users.allow("ann", "elsewhere", Right.READ)
    admin, ann = users.session("admin"), users.session("ann")
    lock = users.create(admin, "lock", DistributedLock)
    (token,) = users.commands(ann, [lock, 1, ACQUIRE, 1, -1])

    assert users.turn("on") is None

    assert users.query(ADMIN, [lock, 1, GET_HOLDER_TOKEN]) == [token]
    assert users.commands(ann, [lock, 1, RELEASE, token]) == [True]
    assert kinds(users.commands(ann, [lock, 1, ACQUIRE, 2, -1])) == [ABSENT]


def test_listener_gets_no_events_after_read_permission_is_revoked(users: Users) -> None:
    admin, ann, carts = users.session("admin"), users.session("ann"), target(users, "shop/carts")
    users.commands(ann, [carts, 1, LISTEN, 1, None])
    session = users.executor.sessions.get(ann)
    assert kinds(users.commands(admin, put(carts, b"a"))) == [""]
    heard = session.event_index
    assert heard > 0

    users.administer(AdminCommand.REVOKE, "ann", "shop", Right.READ)
    users.commands(admin, put(carts, b"b"))

    assert session.event_index == heard


@pytest.mark.parametrize("level", [Level.NO_MEMORY_REFUSALS, Level.PERMISSION_GAP_EVENTS])
def test_unauthorized_listener_gets_gap_event_after_permissions_are_enabled(level: Level) -> None:
    users = Users()
    users.allow("ann", "mine", Right.READ)
    admin, ann = users.session("admin"), users.session("ann")
    news = users.create(admin, "news", DistributedTopic)
    session = users.executor.sessions.get(ann)
    for replica in users.log.replicas:
        replica.executor.sessions.get(ann).level = level
    users.commands(ann, [news, 1, TOPIC_LISTEN])
    assert users.turn("on") is None

    users.commands(admin, [news, 1, PUBLISH, b"secret"])

    told = (
        []
        if session.events is None
        else [each for batch in session.events.batches_after(0, 9999) for each in batch.events]
    )
    expected = [[news, 1, GAP, True]] if level == Level.PERMISSION_GAP_EVENTS else []
    assert [msgspec.msgpack.decode(each) for each in told] == expected


@pytest.mark.parametrize("level", [Level.QUOTAS, Level.NO_EVENTS_AFTER_EVICTION])
def test_session_gets_no_events_after_revoked_permission_is_granted_again(level: Level) -> None:
    """The session has missed events in between, without a gap notice."""
    users = Users(levels={CORE_LEVEL_NAME: level})
    users.allow("ann", "news", Right.READ)
    admin, ann = users.session("admin"), users.session("ann")
    news = users.create(admin, "news", DistributedTopic)
    users.commands(ann, [news, 1, TOPIC_LISTEN])
    assert users.turn("on") is None
    users.administer(AdminCommand.REVOKE, "ann", "news", Right.READ)
    users.commands(admin, [news, 1, PUBLISH, b"missed"])
    users.allow("ann", "news", Right.READ)

    users.commands(admin, [news, 1, PUBLISH, b"heard"])

    heard = users.executor.sessions.get(ann).events is not None
    assert heard == (level < Level.NO_EVENTS_AFTER_EVICTION)


def test_revoked_certificate_is_denied_even_with_permissions_off() -> None:
    users = Users()
    admin = users.session("admin")
    bank = users.create(admin, "bank", DistributedMap)
    old, new = users.session("ann", "2"), users.session("ann", "3")
    assert users.executor.access.mode == "off"

    users.administer(AdminCommand.REVOKE_CERTIFICATE, "ann", "00:02")

    assert users.executor.access.evicted_sessions == {old}
    assert kinds(users.commands(old, put(bank))) == [ABSENT]
    assert kinds(users.commands(new, put(bank))) == [""]
    assert kinds(users.query(ANN, get(bank))) == [ABSENT]


def test_watch_mode_records_denials_without_enforcing_them() -> None:
    users = Users()
    admin, ann = users.session("admin"), users.session("ann")
    bank = users.create(admin, "bank", DistributedMap)
    users.turn("watch")

    assert kinds(users.commands(ann, put(bank), put(bank), [CATALOG, 0, CREATE, "new", *MAP])) == ["", "", ""]
    assert users.query(ANN, [CATALOG, 0, PATHS, "", None, "", 9]) == [["bank", "new"]]

    assert refused(users) == [("user/ann", Right.WRITE, "bank"), ("user/ann", Right.CREATE, "new")]


def refused(users: Users) -> list[tuple[str, int, str]]:
    """Who lacked which rights where, in order of time."""
    return [each[:3] for _, each in users.executor.access.refusals.latest()]


def test_watch_mode_records_lookups_of_resources_that_would_be_hidden() -> None:
    users = Users()
    users.allow("ann", "shop", Right.READ)
    admin, ann = users.session("admin"), users.session("ann")
    for path in ("bank", "shop/carts"):
        users.create(admin, path, DistributedMap)
    users.turn("watch")

    users.commands(ann, [CATALOG, 0, CREATE, "bank", *MAP], [CATALOG, 0, CREATE, "shop/carts", *MAP])
    users.query(ANN, [CATALOG, 0, FIND, "bank"], [CATALOG, 0, FIND, "shop/carts"], [CATALOG, 0, PATHS, "", None, "", 9])

    assert refused(users) == [("user/ann", Right.CREATE, "bank"), ("user/ann", Right.READ, "bank")]


def test_watch_mode_records_unauthorized_listeners() -> None:
    users = Users()
    admin, ann = users.session("admin"), users.session("ann")
    news = users.create(admin, "news", DistributedTopic)
    users.commands(ann, [news, 1, TOPIC_LISTEN])
    users.turn("watch")

    users.commands(admin, [news, 1, PUBLISH, b"all"])

    assert users.executor.sessions.get(ann).event_index > 0
    assert refused(users) == [("user/ann", Right.READ, "news")]


@pytest.mark.slow
def test_one_user_cannot_evict_other_users_from_denial_log(users: Users) -> None:
    eve, ann = users.session("eve"), users.session("ann")
    users.commands(eve, [CATALOG, 0, CREATE, "secret", *MAP])
    for start in range(0, 1500, 250):
        users.commands(ann, *([CATALOG, 0, CREATE, f"flood{start + each}", *MAP] for each in range(250)))

    found = refused(users)
    assert len(found) == 1000
    assert ("user/eve", Right.CREATE, "secret") in found
    assert found[-1] == ("user/ann", Right.CREATE, "flood1499")


@pytest.mark.parametrize("mode", ["off", "watch", "on"])
def test_denied_admin_commands_are_recorded_with_attempted_action(mode: str) -> None:
    users = Users()
    assert users.turn(mode) is None
    red = Caller("user/red", "4f2a")
    users.administer(AdminCommand.GRANT, "red", "", Right.ADMINISTER, caller=red)
    users.administer(AdminCommand.BACKUP, caller=red)

    attempts = [each.attempt for _, each in users.executor.access.refusals.latest()]
    assert attempts == ["grant red administer", *([] if mode == "off" else ["backup"])]


def test_backup_permission_allows_no_other_admin_command(users: Users) -> None:
    nightly = Caller("user/nightly", "5")
    assert users.administer(AdminCommand.BACKUP, caller=nightly).refusal is not None
    users.allow("nightly", "", Right.BACKUP)

    assert users.administer(AdminCommand.BACKUP, caller=nightly).refusal is None
    assert users.administer(AdminCommand.GRANT, "nightly", "", Right.READ, caller=nightly).refusal is not None
    assert users.administer(AdminCommand.MEMBERS, "remove", "a", caller=nightly).refusal is not None
    assert "holds for the whole cluster" in str(
        users.administer(AdminCommand.GRANT, "ann", "bank", Right.BACKUP).refusal
    )


@pytest.mark.parametrize(("level", "may"), [(Level.PERMISSION_GAP_EVENTS, False), (Level.BACKUP_RIGHT, True)])
def test_granting_backup_permission_requires_feature_level(level: Level, may: bool) -> None:
    users = Users(levels={CORE_LEVEL_NAME: level})
    done = users.administer(AdminCommand.GRANT, "nightly", "", Right.BACKUP)
    assert (done.refusal is None) is may


def test_querying_permissions_records_no_denial(users: Users) -> None:
    rights, names, all_names = (
        *users.query(ANN, [CATALOG, 0, RIGHTS, ["shop/carts", "bank"]], [CATALOG, 0, SESSIONS_BY_ID, [1, 2, 3, 4]]),
        *users.query(ADMIN, [CATALOG, 0, SESSIONS_BY_ID, [1, 2, 3, 4]]),
    )
    assert rights == [Right.READ | Right.WRITE | Right.LOCK, 0]
    assert (names, len(all_names)) == ([], 1)
    assert refused(users) == []


def test_permissions_cannot_be_enabled_while_a_session_has_no_owner() -> None:
    users = Users()
    stranger = users.log.register()
    users.allow("ann", "bank", Right.READ)

    refusal = users.turn("on")

    assert refusal is not None
    assert "1 sessions are not known to be anybody's" in refusal.message
    users.log.end(stranger)
    assert users.turn("on") is None


def test_session_owner_cannot_be_changed_to_another_user(users: Users) -> None:
    ann = users.session("ann")

    users.log.append(ItemKind.ACCESS, 0, 0, 0, 1, encode_msgpack(["own", "user/eve", "9", [ann]]))
    assert users.executor.access.owners[ann] == ANN
    users.log.append(ItemKind.ACCESS, 0, 0, 0, 1, encode_msgpack(["own", "user/ann", "3", [ann]]))

    assert users.executor.access.owners[ann] == Caller("user/ann", "3")  # the certificate was renewed


@pytest.mark.parametrize(
    ("caller", "may"),
    [("user/admin", True), ("member/a", True), ("user/ops", True), ("user/ann", False), ("", False)],
)
def test_admin_authorization_is_same_in_every_permission_mode(caller: str, may: bool) -> None:
    users = Users()
    users.allow("ops", "", Right.ADMINISTER)

    for mode in ("off", "watch", "on"):
        assert users.turn(mode) is None
        done = users.administer(AdminCommand.GRANT, "eve", "bank", Right.READ, caller=Caller(caller))
        assert (done.refusal is None) is may
        assert ("user/eve" in users.executor.access.grants) is may


@pytest.mark.parametrize(
    ("act", "arguments", "says"),
    [
        (AdminCommand.GRANT, ["ann", "bank", 0], "rights are one or more of READ"),
        (AdminCommand.GRANT, ["ann", "bank", 1 << 20], "rights are one or more of READ"),
        (AdminCommand.GRANT, ["ann", "bank", Right.ADMINISTER], "holds for the whole cluster"),
        (AdminCommand.GRANT, ["ann", "x" * 513, 1], "a path is a text of at most 512 bytes"),
        (AdminCommand.GRANT, ["ann", 7, 1], "a path is a text"),
        (AdminCommand.GRANT, ["", "bank", 1], "a user's name is a text of 1 to 200 bytes"),
        (AdminCommand.GRANT, ["admin", "bank", 1], "user/admin may do everything"),
        (AdminCommand.GRANT, ["member/a", "bank", 1], "member/a may do everything"),
        (AdminCommand.GRANT, ["ann"], "argument"),
        (AdminCommand.REVOKE, ["ann", "bank", 1], "user/ann was not granted read at 'bank'"),
        (AdminCommand.REVOKE_CERTIFICATE, ["ann", "xyz"], "the number of a certificate is in hexadecimal"),
        (AdminCommand.MODE, ["perhaps"], "permissions are off, watch, on"),
    ],
)
def test_invalid_admin_commands_are_refused_and_change_nothing(
    act: AdminCommand, arguments: list[Any], says: str
) -> None:
    users = Users()

    done = users.administer(act, *arguments)

    assert done.refusal is not None
    assert says in done.refusal.message
    assert not users.executor.access.is_used


@pytest.mark.slow
def test_audit_log_keeps_latest_1000_admin_commands() -> None:
    users = Users()
    users.allow("ann", "bank", Right.READ)
    for _ in range(3):
        users.administer(AdminCommand.MEMBERS, "promote", "d", caller=Caller("member/d"))

    for number in range(1000):
        users.allow("ann", f"shelf{number}", Right.READ)

    acts = users.administer(AdminCommand.LOG).result["acts"]
    assert len(acts) == 1000
    assert [act[2:] for act in (acts[0], acts[-1])] == [
        ["user/admin", "1", "grant", ["ann", "shelf0", 1]],
        ["user/admin", "1", "grant", ["ann", "shelf999", 1]],
    ]


def test_access_state_is_snapshotted_only_after_first_admin_command(users: Users) -> None:
    ann, prices, carts = users.session("ann"), target(users, "shop/prices"), target(users, "shop/carts")
    users.administer(AdminCommand.REVOKE_CERTIFICATE, "eve", "9")
    records = list(capture(users.executor))
    copy = users.log.make()

    restore(copy.executor, iter(records))

    assert list(capture(copy.executor)) == records
    users.log.replicas.append(copy)  # and from here on it must agree
    assert kinds(users.commands(ann, put(prices), put(carts))) == [DENIED, ""]
    assert not [record for record in capture(Users().executor) if "copycat.access" in record]


def test_session_owner_is_removed_when_session_ends(users: Users) -> None:
    ann = users.session("ann")
    users.log.end(ann)
    assert ann not in users.executor.access.owners


class Till(StateMachine, name="test.till"):
    """Has all ways to say what an operation needs."""

    total: int

    def __init__(self) -> None:
        self.total = 0

    def configure(self, executor: Executor) -> None:
        executor.register_command(1, self._by_number, needs=Right.LOCK)
        executor.register_query(2, self._by_number, needs=Right.WRITE)

    def _by_number(self, commit: Commit) -> int:
        return self.total

    @command
    def deposit(self, amount: int) -> None:
        self.total += amount

    @command(needs=Right.READ | Right.WRITE)
    def withdraw(self, amount: int) -> int:
        self.total -= amount
        return self.total

    @query
    def count(self) -> int:
        return self.total

    @query(needs=Right.CREATE)
    def audit(self) -> int:
        return self.total


def test_custom_state_machines_declare_permissions_of_their_operations() -> None:
    users = Users(Till)
    admin = users.session("admin")
    (entry,) = users.commands(admin, [CATALOG, 0, CREATE, "till", "test.till", 1, 1])
    till, codec = entry[0], Serializer()
    operations = {
        "deposit": [Till.deposit.operation_id, codec.encode_value((5,))],
        "withdraw": [Till.withdraw.operation_id, codec.encode_value((5,))],
        "by number": [1],
    }
    queries = {
        "count": [Till.count.operation_id, codec.encode_value(())],
        "audit": [Till.audit.operation_id, codec.encode_value(())],
        "by number": [2],
    }
    ann = users.session("ann")
    assert users.turn("on") is None

    def allowed(rights: Right) -> list[str]:
        users.allow("ann", "till", rights)
        done = {name: users.commands(ann, [till, 1, *each])[0] for name, each in operations.items()}
        asked = {name: users.query(ANN, [till, 1, *each])[0] for name, each in queries.items()}
        found = [name for name, result in [*done.items(), *asked.items()] if not isinstance(result, OperationFailure)]
        users.administer(AdminCommand.REVOKE, "ann", "till", rights)
        return found

    assert allowed(Right.WRITE) == ["deposit", "by number"]
    assert allowed(Right.READ) == ["count"]
    assert allowed(Right.READ | Right.WRITE) == ["deposit", "withdraw", "count", "by number"]
    assert allowed(Right.LOCK) == ["by number"]
    assert allowed(Right.CREATE) == ["audit"]


def test_session_owner_is_removed_when_session_ends_by_event_overflow(users: Users) -> None:
    ann = users.session("ann")
    outcomes: list[Any] = []
    users.executor._end_session(ann, users.log.index, SessionEndReason.OVERFLOWED, outcomes)
    assert ann not in users.executor.access.owners


class Minutes(StateMachine, name="test.minutes"):
    """Notes who says what."""

    said: list[tuple[str, str]]

    def __init__(self) -> None:
        self.said = []

    @command
    def say(self, words: str) -> str:
        self.said.append((self.commit.session.user, words))
        return self.commit.session.user


def test_state_machine_sees_calling_user() -> None:
    minutes = StateMachineHarness(Minutes)
    ann, nobody = minutes.session("user/ann"), minutes.session()

    assert minutes.apply(Minutes.say("yes"), session=ann) == "user/ann"
    assert minutes.apply(Minutes.say("no"), session=nobody) == ""
    minutes.check_replay()


def test_session_user_survives_snapshot_restore() -> None:
    users = Users()
    ann = users.session("ann")
    copy = Users()
    copy.log.replicas = [copy.log.make()]
    restore(copy.executor, capture(users.executor))

    assert copy.executor.sessions.get(ann).user == users.executor.sessions.get(ann).user == "user/ann"
