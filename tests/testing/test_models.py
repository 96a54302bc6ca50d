"""Tests that the linearizability models match the resources in the result and effect of every operation."""

from random import Random
from typing import Any

import pytest

from copycat.testing.history import UNSTATED, HistoryError, Operation
from copycat.testing.linearizability import IMPOSSIBLE, Model, check
from copycat.testing.models import (
    CounterModel,
    EtcdModel,
    GroupModel,
    LockModel,
    MapModel,
    QueueModel,
    SemaphoreModel,
    SetModel,
    ValueModel,
)
from copycat_trials.workload.cache import CacheModel
from tests.testing.histories import op


def one_after_another(*calls: Operation) -> list[Operation]:
    return [
        op(each.f, 2 * n, 2 * n + 1, each.argument, each.result, key=each.key, process=n)
        for n, each in enumerate(calls)
    ]


def call(f: str, argument: Any = None, *, key: Any = None, gives: Any = UNSTATED) -> Operation:
    return op(f, 0, 1, argument, gives, key=key)


def assert_only(model: Model[Any], *calls: Operation) -> None:
    """The calls, one after another, are allowed; and with any other answer to any one of them they are not."""
    assert check(one_after_another(*calls), model)
    for n, each in enumerate(calls):
        for wrong in (None, True, False, 3, "wrong", 0):
            if wrong != each.result:
                falsified = op(each.f, 0, 1, each.argument, wrong, key=each.key)
                verdict = check(one_after_another(*calls[:n], falsified, *calls[n + 1 :]), model)
                assert not verdict, f"{falsified} passes"


def test_map_model_accepts_only_correct_single_key_results() -> None:
    assert_only(
        MapModel(),
        call("get", key="k", gives=None),
        call("put", 7, key="k", gives=None),
        call("put", 8, key="k", gives=7),
        call("get", key="k", gives=8),
        call("put_if_absent", 9, key="k", gives=8),
        call("put_if_absent", 9, key="l", gives=None),
        call("contains_key", key="l", gives=True),
        call("replace", 10, key="k", gives=8),
        call("replace", 10, key="m", gives=None),
        call("contains_key", key="m", gives=False),
        call("replace_value", (9, 11), key="k", gives=False),
        call("replace_value", (10, 11), key="k", gives=True),
        call("cas", (11, 12), key="k", gives=True),
        call("cas", (None, 12), key="m", gives=False),
        call("remove_value", 11, key="k", gives=False),
        call("remove_value", 12, key="k", gives=True),
        call("remove", key="k", gives=None),
        call("remove", key="l", gives=9),
        call("get", key="l", gives=None),
    )


def test_map_model_checks_whole_map_operations() -> None:
    assert check(
        one_after_another(
            call("is_empty", gives=True),
            call("put", 7, key="k", gives=None),
            call("put", 8, key="l", gives=None),
            call("size", gives=2),
            call("is_empty", gives=False),
            call("contains_value", 8, gives=True),
            call("contains_value", 9, gives=False),
            call("clear", gives=None),
            call("size", gives=0),
            call("get", key="k", gives=None),
        ),
        MapModel(),
    )
    for wrong in (call("size", gives=0), call("is_empty", gives=True), call("contains_value", 7, gives=False)):
        assert not check(one_after_another(call("put", 7, key="k", gives=None), wrong), MapModel())


def test_value_model_accepts_only_correct_results() -> None:
    assert_only(
        ValueModel("first"),
        call("get", gives="first"),
        call("read", gives="first"),
        call("set", 7, gives=None),
        call("write", 8, gives=None),
        call("get_and_set", 9, gives=8),
        call("compare_and_set", (8, 10), gives=False),
        call("compare_and_set", (9, 10), gives=True),
        call("cas", (10, None), gives=True),
        call("cas", (None, 11), gives=True),
        call("get", gives=11),
    )


def test_counter_model_accepts_only_correct_results() -> None:
    assert check(
        one_after_another(
            call("get", gives=0),
            call("increment", gives=1),
            call("add", 10, gives=11),
            call("decrement", gives=10),
            call("get_and_add", 5, gives=10),
            call("get", gives=15),
            call("set", 4, gives=None),
            call("get", gives=4),
        ),
        CounterModel(),
    )
    for f in ("increment", "decrement", "add", "get_and_add", "get"):
        assert not check([call(f, 3, gives=99)], CounterModel())


def test_set_model_accepts_only_correct_results() -> None:
    calls = (
        call("contains", "e", gives=False),
        call("add", "e", gives=True),
        call("add", "e", gives=False),
        call("contains", "e", gives=True),
        call("remove", "e", gives=True),
        call("remove", "e", gives=False),
    )
    whole = (
        call("add", "a", gives=True),
        call("size", gives=1),
        call("clear", gives=None),
        call("is_empty", gives=True),
    )

    assert check(one_after_another(*calls), SetModel())
    assert check(one_after_another(*calls, call("add", "other", gives=True)), SetModel()).parts == 2
    assert check(one_after_another(*calls, *whole), SetModel()).parts == 1
    for n, each in enumerate(calls):
        falsified = call(each.f, each.argument, gives=not each.result)
        assert not check(one_after_another(*calls[:n], falsified, *calls[n + 1 :]), SetModel())
    assert not check(one_after_another(*whole[:-1], call("size", gives=1)), SetModel())


@pytest.mark.parametrize("model", [MapModel(), ValueModel(), CounterModel(), SetModel(), LockModel()])
def test_read_only_operations_leave_the_model_state_unchanged(model: Model[Any]) -> None:
    assert model.reads
    for f in model.reads:
        assert model.step(model.initial(), op(f, 0, None)) == model.initial()


@pytest.mark.parametrize("model", [MapModel(), ValueModel()])
@pytest.mark.parametrize("argument", [None, 1, (1,), (1, 2, 3)])
def test_compare_and_set_without_two_values_raises_history_error(model: Model[Any], argument: Any) -> None:
    with pytest.raises(HistoryError, match=r"cas\(.*its value must be a list of the expected and the new value"):
        check([call("cas", argument, gives=True)], model)


@pytest.mark.parametrize(
    "model",
    [
        MapModel(),
        ValueModel(),
        CounterModel(),
        SetModel(),
        LockModel(),
        SemaphoreModel(),
        QueueModel(),
        GroupModel(),
        EtcdModel(),
    ],
)
def test_model_rejects_an_unknown_operation_by_name(model: Model[Any]) -> None:
    with pytest.raises(HistoryError, match=rf"{type(model).__name__} does not support the operation 'frobnicate'"):
        model.step(model.initial(), op("frobnicate", 0, 1))


# -- the lock ----------------------------------------------------------------------------------------------------------


def locked(token: int) -> Operation:
    return call("lock", gives=token)


def unlocked(token: int, gives: Any = None) -> Operation:
    return call("unlock", token, gives=gives)


def test_lock_model_accepts_sequential_holders_with_increasing_tokens() -> None:
    assert check(one_after_another(locked(4), unlocked(4), locked(9), unlocked(9, True)), LockModel())


@pytest.mark.parametrize(
    ("calls", "reason"),
    [
        ((locked(4), locked(9)), "the lock is held by token 4"),
        ((locked(4), call("try_lock", gives=9)), "the lock is held by token 4"),
        ((locked(4), unlocked(4), locked(4)), "its token must be above 4"),
        ((locked(4), unlocked(4), locked(3)), "its token must be above 4"),
        ((locked(4), unlocked(5)), "that token does not hold it"),
        ((locked(4), unlocked(4, False)), "that token holds it"),
        ((locked(4), unlocked(4), unlocked(4)), "that token does not hold it"),
        ((locked(4), call("lost", 5)), "that token does not hold it"),
        ((call("try_lock", gives=None),), "the lock is free"),
        ((call("is_locked", gives=True),), "the lock is free"),
        ((locked(4), call("is_locked", gives=False)), "the lock is held by token 4"),
    ],
)
def test_lock_model_rejects_invalid_histories_with_a_reason(calls: tuple[Operation, ...], reason: str) -> None:
    verdict = check(one_after_another(*calls), LockModel())

    assert not verdict
    assert reason in verdict.explanation


def test_lock_model_allows_a_new_grant_after_the_holder_is_lost() -> None:
    assert check(one_after_another(locked(4), call("lost", 4), unlocked(4, False), locked(9)), LockModel())


def test_killed_holder_may_lose_the_lock_only_after_the_kill() -> None:
    killed = op("lost", 2, None, 4)
    assert check([op("lock", 0, 1, result=4), killed, op("lock", 3, 4, result=9)], LockModel())
    assert not check([op("lock", 0, 1, result=4), op("lock", 2, 3, result=9), op("lost", 4, None, 4)], LockModel())


def test_indeterminate_lock_call_may_leave_the_lock_held() -> None:
    lost = op("lock", 0, None)
    for then in (op("try_lock", 1, 2, result=None), op("is_locked", 1, 2, result=True), op("lock", 1, 2, result=4)):
        assert check([lost, then], LockModel())
    assert check([lost, op("try_lock", 1, 2, result=None), op("unlock", 3, 4, 7, None), locked_at(5, 8)], LockModel())
    assert not check([lost, op("unlock", 1, 2, 7, None), locked_at(5, 6)], LockModel())
    assert check([lost, op("try_lock", 1, 2, result=None), op("is_locked", 3, 4, result=False)], LockModel())


@pytest.mark.parametrize("f", ["unlock", "lost"])
def test_indeterminate_grant_must_have_a_higher_token_than_earlier_grants(f: str) -> None:
    before = [op("lock", 0, 1, result=4), op("unlock", 2, 3, 4, None), op("lock", 4, None)]
    assert check([*before, op(f, 5, 6, 5, None)], LockModel())
    assert not check([*before, op(f, 5, 6, 3, None)], LockModel())


def test_indeterminate_try_lock_may_have_found_the_lock_held() -> None:
    assert check(one_after_another(locked(4), call("try_lock"), unlocked(4)), LockModel())
    assert not check(one_after_another(locked(4), call("lock"), unlocked(4)), LockModel())


def locked_at(begun: int, token: int) -> Operation:
    return op("lock", begun, begun + 1, result=token)


def test_indeterminate_unlock_may_or_may_not_have_taken_effect() -> None:
    released = op("unlock", 2, None, 4)
    assert check([op("lock", 0, 1, result=4), released, op("lock", 3, 4, result=9)], LockModel())
    assert check([op("lock", 0, 1, result=4), released, op("is_locked", 3, 4, result=True)], LockModel())


def test_grant_without_a_token_raises_history_error() -> None:
    with pytest.raises(HistoryError, match=r"the result of a grant must be its token"):
        check([call("lock", gives=None)], LockModel())


def test_model_step_returns_impossible_for_an_invalid_result() -> None:
    assert LockModel().step((4, 4), locked(9)) is IMPOSSIBLE
    assert ValueModel().step(1, call("get", gives=2)) is IMPOSSIBLE


# -- permits -----------------------------------------------------------------------------------------------------------


def taken(token: int, permits: int = 1, limit: int = 3) -> Operation:
    return call("lock", (permits, limit), gives=token)


def test_semaphore_model_accepts_concurrent_holders_within_the_limit() -> None:
    calls = taken(4), taken(5, 2), unlocked(4, True), taken(6), call("lost", 5), unlocked(5, False), taken(9, 1, 2)

    assert check(one_after_another(*calls), SemaphoreModel())


@pytest.mark.parametrize(
    ("calls", "reason"),
    [
        ((taken(4), taken(5, 2), taken(6)), "3 permits are held"),
        ((taken(4), taken(5, 1, 1)), "1 permits are held"),
        ((taken(4), unlocked(4), taken(4)), "its token must be above 4"),
        ((taken(4), unlocked(5)), "that token holds no item"),
        ((taken(4), unlocked(4, False)), "that token holds permits"),
        ((taken(4), call("lost", 5)), "that token holds no item"),
    ],
)
def test_semaphore_model_rejects_invalid_histories_with_a_reason(calls: tuple[Operation, ...], reason: str) -> None:
    verdict = check(one_after_another(*calls), SemaphoreModel())

    assert not verdict
    assert reason in verdict.explanation


def test_indeterminate_acquire_does_not_block_other_semaphore_holders() -> None:
    lost = op("lock", 0, None, (3, 3))

    assert check([lost, op("lock", 1, 2, (3, 3), 7)], SemaphoreModel())
    assert not check([lost, op("lock", 1, 2, (3, 3), 7), op("lock", 3, 4, (1, 3), 8)], SemaphoreModel())


@pytest.mark.parametrize("is_last_reader_lost", [True, False])
def test_semaphore_history_with_many_doubtful_holders_is_decided(is_last_reader_lost: bool) -> None:
    readers = [op("lock", 3 * n, 3 * n + 1, (1, 99), n + 1) for n in range(40)]
    losses = [op("lost", 3 * n + 2, None, n + 1) for n in range(40 if is_last_reader_lost else 39)]

    verdict = check([*readers, *losses, op("lock", 200, 201, (99, 99), 50)], SemaphoreModel(), steps_max=10_000)

    assert (bool(verdict), verdict.undecided) == (is_last_reader_lost, ())


def test_early_releases_do_not_change_the_verdict_on_a_semaphore() -> None:
    class Unpruned(SemaphoreModel):
        _find_early = Model._find_early

    verdicts = []
    for rng in map(Random, range(500)):
        history = []
        for token in range(1, 5):
            begun = 4 * token + rng.randrange(4)
            history.append(op("lock", begun, begun + rng.randint(1, 6), (rng.randint(1, 3), 3), token))
            for _ in range(rng.randint(0, 2)):
                at, f = begun + rng.randint(-2, 8), rng.choice(("lost", "unlock"))
                is_known = rng.random() < 0.3
                history.append(op(f, at, at + 2, token, rng.random() < 0.7) if is_known else op(f, at, None, token))
        verdicts.append(bool(check(history, SemaphoreModel())))
        assert verdicts[-1] == bool(check(history, Unpruned())), history
    assert 20 < sum(verdicts) < 480


# -- the queue ---------------------------------------------------------------------------------------------------------


def got(token: int, item: str) -> Operation:
    return call("take", gives=[token, item])


PUT_TWO = call("put", "a"), call("put", "b")


def test_queue_model_accepts_redelivery_and_single_completion_of_items() -> None:
    calls = (
        got(4, "a"),
        call("back", 4, gives=True),
        got(5, "a"),
        got(6, "b"),
        call("lost", 6),
        call("done", 5, gives=None),
        got(7, "b"),
        call("hand_on", (7, ("c", "d"))),
        got(8, "c"),
    )

    assert check(one_after_another(*PUT_TWO, *calls, call("done", 6, gives=False)), QueueModel())


@pytest.mark.parametrize(
    ("calls", "reason"),
    [
        ((got(4, "c"),), "it would have to return a waiting item"),
        ((got(4, "a"), got(5, "a")), "it would have to return a waiting item"),
        ((got(4, "a"), got(3, "b")), "a token above 4"),
        ((got(4, "a"), call("done", 4, gives=True), got(5, "a")), "it would have to return a waiting item"),
        ((got(4, "a"), call("done", 5, gives=True)), "that token holds no item"),
        ((got(4, "a"), call("back", 4, gives=False)), "that token holds an item"),
        ((call("lost", 5),), "that token holds no item"),
        ((call("hand_on", (5, ("c",))),), "that token holds no item"),
        ((got(4, "a"), call("hand_on", (4, ("c",))), got(5, "a")), "it would have to return a waiting item"),
    ],
)
def test_queue_model_rejects_invalid_histories_with_a_reason(calls: tuple[Operation, ...], reason: str) -> None:
    verdict = check(one_after_another(*PUT_TWO, *calls), QueueModel())

    assert not verdict
    assert reason in verdict.explanation


def test_queue_take_result_must_be_a_token_and_an_item() -> None:
    with pytest.raises(HistoryError, match="its result must be a list of the token and the item"):
        check([*one_after_another(*PUT_TWO), op("take", 9, 10, None, 5)], QueueModel())


def test_etcd_model_accepts_only_correct_results_and_revisions() -> None:
    model = EtcdModel()

    assert_only(
        model,
        call("get", gives=(1, ())),
        call("put", ("1", 0), key="a", gives=(2, True)),
        call("remove", key="b", gives=(2, False)),
        call("cas", (0, "2", 7), key="a", gives=(2, False)),
        call("cas", (2, "2", 7), key="a", gives=(3, True)),
        call("cas", (0, "3", 7), key="b", gives=(4, True)),
        call("put", ("4", 0), key="c", gives=(5, True)),
        call("get", gives=(5, (("a", "2", 3, 7), ("b", "3", 4, 7), ("c", "4", 5, 0)))),
    )


def test_etcd_lease_expiry_removes_only_the_attached_keys() -> None:
    def after(*calls: Operation) -> bool:
        puts = [call("put", ("1", lease), key=key, gives=(at, True)) for key, lease, at in records]
        return bool(check(one_after_another(*puts, *calls), EtcdModel()))

    records = ("a", 7, 2), ("b", 0, 3), ("c", 7, 4)

    assert after(call("lapse", 7), call("get", gives=(5, (("b", "1", 3, 0),))))
    assert after(call("clear", key="b", gives=(5, True)), call("get", gives=(5, (("a", "1", 2, 7),))))
    assert not after(call("lapse", 8), call("get", gives=(5, (("b", "1", 3, 0),))))


# -- the group ---------------------------------------------------------------------------------------------------------


def test_group_model_allows_absent_members_but_not_departed_or_unknown_members() -> None:
    joined = call("join", "ann"), call("members", gives=["ann"]), call("join", "bob"), call("members", gives=["bob"])
    assert check(one_after_another(*joined, call("leave", "bob"), call("members", gives=["ann"])), GroupModel())

    for last in ("bob", "cid"):
        verdict = check(
            one_after_another(*joined, call("leave", "bob"), call("members", gives=["ann", last])), GroupModel()
        )
        assert "there is a group of 'ann'" in verdict.explanation


@pytest.mark.parametrize(
    ("reads", "is_valid"),
    [
        (["new"], True),  # the old entry was evicted before the add
        (["old", "old"], True),
        (["old", "new"], True),
        (["new", "old"], False),
        (["new", None, "new"], False),
        (["other"], False),
    ],
)
def test_cache_model_lets_an_add_with_unknown_outcome_follow_an_eviction(reads, is_valid):
    history = [
        op("put", 0, 1, "old", None),
        op("add", 2, None, "new"),
        *(op("get", 3 + 2 * number, 4 + 2 * number, None, value) for number, value in enumerate(reads)),
    ]

    assert bool(check(history, CacheModel())) == is_valid
