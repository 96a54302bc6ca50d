"""Small functions that any thread may call stay correct wherever another thread overtakes them."""

import threading
from dataclasses import dataclass
from itertools import count

import pytest

from copycat import blocking, plugins
from copycat.coordination import DistributedLock
from copycat.coordination.claims import GrantState
from copycat.io.serializer import Serializer
from copycat.testing import Replicas, connect
from copycat.util.clock import SteadyClock
from copycat.util.gate import IS_FREE_THREADED, Gate
from tests.threads.preemption import call_with_preemption

pytestmark = pytest.mark.slow

needs_free_threading = pytest.mark.skipif(not IS_FREE_THREADED, reason="the GIL prevents this switch of threads")


def call_on_another_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()


@pytest.mark.parametrize("end", [GrantState.RELEASED, GrantState.REVOKED])
async def test_thread_that_finds_a_loss_does_not_undo_a_transition_of_the_event_loop(end):
    cc = await connect(Replicas(DistributedLock))

    async def check(step):
        lock = await cc.create(f"lock-{step}", DistributedLock)
        grant = lock.guard(await lock.lock())
        seen = []

        def end_on_loop():
            grant._to_released("it was unlocked") if end is GrantState.RELEASED else grant._to_lost("its lease ended")
            grant._to_revoked() if end is GrantState.REVOKED else None
            seen.append((grant._state, grant._loss_reason))

        was_preempted = call_with_preemption(lambda: grant._to_lost("the session may have ended"), step, end_on_loop)
        assert seen in ([], [(grant._state, grant._loss_reason)])
        return was_preempted

    for step in count():
        if not await check(step):
            break
    await cc.close()


def test_steady_clock_does_not_return_the_earlier_reading_of_another_thread():
    def check(step):
        clock = SteadyClock(lambda: 30, 20, pytest.fail)
        readings = []

        def store_earlier_reading():
            clock._latest_ms = 10

        was_preempted = call_with_preemption(lambda: readings.append(clock.now_ms()), step, store_earlier_reading)
        assert readings == [30]
        return was_preempted

    for step in count():
        if not check(step):
            break


def test_sleep_of_the_machine_counts_once_if_two_threads_notice_it(monkeypatch):
    class SleepingClock:
        slept_seconds = 0

        def __init__(self, real):
            self.real = real

        def __getattr__(self, name):
            return getattr(self.real, name)

        def boottime_ms(self):
            return self.real.boottime_ms() + self.slept_seconds * 1000

    def check_every_step(engine):
        with monkeypatch.context() as patches:
            patches.setattr(engine, "_clock", clock := SleepingClock(engine._clock))
            for step in count():
                clock.slept_seconds += 1000
                was_preempted = call_with_preemption(engine._now, step, engine._now)
                assert engine._system_sleep_seconds == pytest.approx(clock.slept_seconds, abs=500)
                if not was_preempted:
                    break
        engine._system_sleep_seconds = 0.0

    with blocking.open() as cc:
        cc._bridge.wait(check_every_step, cc._bridge._engine)


@needs_free_threading
def test_two_threads_can_open_a_gate_at_once():
    for step in count():
        gate = Gate()
        waiter = threading.Thread(target=gate.wait)
        waiter.start()
        while not gate._waiters:
            waiter.join(0.001)
        # A waiter that has yet to wake up. The real one may be gone by the time of the second release.
        gate._waiters.append(late := type(gate._waiters[0])())
        late.acquire(timeout=0)
        was_preempted = call_with_preemption(gate.open, step, gate.open)
        waiter.join()
        assert late.acquire(timeout=0)
        if not was_preempted:
            break


def test_length_of_a_mirror_never_counts_a_part_of_a_transaction():
    is_half_written, may_finish = threading.Event(), threading.Event()

    class SlowEntries(dict):
        def update(self, written):
            self.setdefault(*next(iter(written.items())))
            is_half_written.set()
            may_finish.wait()
            super().update(written)

    def check(step):
        is_half_written.clear()
        may_finish.clear()
        mirror._entries = SlowEntries()
        writer = threading.Thread(target=mirror._write_together, args=[{b"a": ("a", 1), b"b": ("b", 1)}])
        lengths = []
        was_preempted = call_with_preemption(
            lambda: lengths.append(len(mirror)), step, lambda: writer.start() or is_half_written.wait()
        )
        may_finish.set()
        if was_preempted:
            writer.join()
        assert lengths in ([0], [2])
        return was_preempted

    with blocking.open() as cc, cc.create("prices", blocking.DistributedMap[str, int]).mirror() as local:
        mirror = local._awaited
        for step in count():
            if not check(step):
                break


@dataclass
class Point:
    x: int


@needs_free_threading
def test_objects_that_another_thread_encodes_do_not_change_the_count_of_this_thread():
    """A value is compared with its decoded copy only if the count has grown, so no increment may be undone."""
    encoding = Serializer()._value_encoding
    before = encoding.object_count
    call_on_another_thread(lambda: encoding.encode(Point(1)))
    assert encoding.object_count == before
    encoding.encode(Point(1))
    assert encoding.object_count == before + 1


def test_location_can_forget_a_handle_while_another_thread_creates_one(tmp_path):
    location = plugins.Location(tmp_path, {"shared": False}, setting="STORE")
    location.handle("kept", blocking.DistributedCounter)
    for step in count():
        if not call_with_preemption(
            lambda: location.forget("gone", blocking.DistributedCounter),
            step,
            lambda step=step: location.once(lambda _: step),
        ):
            break
        for key in list(location._ensure_open().cached_objects)[1:]:
            del location._ensure_open().cached_objects[key]
    assert len(location._ensure_open().cached_objects) == 1


def test_caller_that_arrives_as_a_location_opens_does_not_open_it_again(tmp_path, monkeypatch):
    location = plugins.Location(tmp_path, {"shared": False}, setting="STORE")
    has_missed = threading.Event()
    real_bridge = plugins.Bridge
    openers = []

    def open_after_the_miss(*arguments, **options):
        openers.append(threading.current_thread())
        bridge = real_bridge(*arguments, **options)
        if len(openers) == 1:
            late.start()
            has_missed.wait()
        return bridge

    class SlowAttempt(plugins._OpenAttempt):
        """A caller creates this after it has found no open location, and before it looks for an attempt."""

        def __init__(self):
            super().__init__()
            if threading.current_thread() is late:
                has_missed.set()
                openers[0].join(0.3)  # it must not be able to finish now

    found = []
    late = threading.Thread(target=lambda: found.append(location.copycat))
    monkeypatch.setattr(plugins, "Bridge", open_after_the_miss)
    monkeypatch.setattr(plugins, "_OpenAttempt", SlowAttempt)
    first = location.copycat
    late.join()
    assert (found, len(openers)) == ([first], 1)
