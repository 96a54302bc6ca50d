"""Tests of the virtual-time event loop, its hosts and their clocks."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from copycat.io.transport.tcp import resolve_host
from copycat.testing.simulator.loop import Host, SimulatedClock, VirtualLoop, VirtualLoopError
from copycat.util.address import Address


def run(main: Callable[[VirtualLoop], Coroutine[Any, Any, None]]) -> VirtualLoop:
    """Run it on a loop of its own; returns that."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        loop = runner.get_loop()
        assert isinstance(loop, VirtualLoop)
        runner.run(main(loop))
        return loop


# -- time ------------------------------------------------------------------------------------------------------------


def test_virtual_loop_skips_a_year_long_sleep() -> None:
    async def main(loop: VirtualLoop) -> None:
        await asyncio.sleep(365 * 86_400)

    assert run(main).now == pytest.approx(365 * 86_400)


def test_timers_with_the_same_deadline_fire_in_creation_order() -> None:
    rung: list[int] = []

    async def main(loop: VirtualLoop) -> None:
        for number in range(50):
            loop.call_at(1.0, rung.append, number)
        loop.call_at(0.5, rung.append, -1)
        loop.call_at(0.7, rung.append, -2).cancel()
        await asyncio.sleep(2)

    run(main)
    assert rung == [-1, *range(50)]


def test_deadlock_error_names_the_waiting_tasks() -> None:
    async def wait_for_godot() -> None:
        await asyncio.Event().wait()

    async def main(loop: VirtualLoop) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(wait_for_godot(), name="vladimir")

    with pytest.raises(VirtualLoopError, match=r"deadlock.*vladimir in .*wait_for_godot"):
        run(main)


def test_virtual_loop_supports_eager_task_start() -> None:
    begun: list[str] = []

    async def begin() -> None:
        begun.append("it")

    async def main(loop: VirtualLoop) -> None:
        task = asyncio.create_task(begin(), eager_start=True)
        assert begun == ["it"]
        await task

    run(main)


def test_virtual_loop_detects_an_endless_callback_chain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("copycat.testing.simulator.loop.CALLBACKS_PER_INSTANT_MAX", 1000)

    async def main(loop: VirtualLoop) -> None:
        def again() -> None:
            loop.call_soon(again)

        again()
        await asyncio.sleep(1)

    with pytest.raises(VirtualLoopError, match="no time passed"):
        run(main)


def test_blocking_the_loop_delays_all_timers() -> None:
    async def main(loop: VirtualLoop) -> None:
        late: list[float] = []
        loop.call_later(1, lambda: late.append(loop.now))
        loop.block(5)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert late == [5]

    run(main)


# -- what there is not -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("what", "attempt"),
    [
        ("a thread", lambda loop: asyncio.to_thread(print)),
        ("a thread", lambda loop: resolve_host(Address("localhost", 1))),
        ("a socket", lambda loop: asyncio.open_connection("127.0.0.1", 1)),
        ("a socket", lambda loop: asyncio.start_server(print, "127.0.0.1", 0)),
        ("a socket", lambda loop: loop.sock_connect(None, ("127.0.0.1", 1))),
        ("a name server", lambda loop: loop.getaddrinfo("localhost", 1)),
        ("a process", lambda loop: asyncio.create_subprocess_exec("true")),
        ("a file descriptor", lambda loop: loop.add_reader(0, print)),
    ],
)
def test_virtual_loop_rejects_real_io_and_names_the_operation(what: str, attempt: Callable[[VirtualLoop], Any]) -> None:
    async def main(loop: VirtualLoop) -> None:
        with pytest.raises(VirtualLoopError, match=what):
            await attempt(loop)

    run(main)


def test_virtual_loop_rejects_calls_from_another_thread() -> None:
    async def main(loop: VirtualLoop) -> None:
        refused: list[Exception] = []

        def call() -> None:
            try:
                loop.call_soon_threadsafe(print)
            except VirtualLoopError as error:
                refused.append(error)

        thread = threading.Thread(target=call)
        thread.start()
        thread.join()
        assert len(refused) == 1

    run(main)


# -- hosts -----------------------------------------------------------------------------------------------------------


async def tick(seen: list[float]) -> None:
    """Note the time, second by second, by the clock of whoever runs this."""
    while True:
        seen.append(round(asyncio.get_running_loop().time(), 3))
        await asyncio.sleep(1)


def test_paused_host_runs_nothing_and_resumes_at_a_later_time() -> None:
    async def main(loop: VirtualLoop) -> None:
        host, seen = Host(loop, "a"), list[float]()
        host.start(tick(seen))
        await asyncio.sleep(1.5)
        host.pause()
        host.pause()
        await asyncio.sleep(5)
        host.resume()
        await asyncio.sleep(5)
        assert seen == [0, 1]
        host.resume()
        await asyncio.sleep(1.2)
        assert seen == [0, 1, 11.5, 12.5]
        await host.cancel_remaining_tasks()

    run(main)


def test_child_tasks_and_timers_are_paused_with_their_host() -> None:
    async def main(loop: VirtualLoop) -> None:
        host, done = Host(loop, "a"), list[str]()

        async def child() -> None:
            await asyncio.sleep(1)
            done.append("task")

        async def parent() -> None:
            loop.call_later(1, done.append, "timer")
            asyncio.get_running_loop().create_future().add_done_callback(print)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(child())

        host.start(parent())
        host.call(loop.call_soon, done.append, "call")
        await asyncio.sleep(0.5)
        assert done == ["call"]
        host.pause()
        await asyncio.sleep(5)
        assert done == ["call"]
        host.resume()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert sorted(done) == ["call", "task", "timer"]

    run(main)


def test_killed_host_runs_no_code_or_finally_blocks_until_cleanup() -> None:
    async def main(loop: VirtualLoop) -> None:
        host, ended = Host(loop, "a"), list[float]()

        async def work() -> None:
            try:
                await asyncio.sleep(1)
                ended.append(-1)
            finally:
                ended.append(loop.now)

        host.start(work())
        await asyncio.sleep(0.5)
        host.kill()
        host.call(loop.call_soon, ended.append, -2)
        await asyncio.sleep(10)
        assert ended == []
        await host.cancel_remaining_tasks()
        assert ended == [-2, 10.5]

    run(main)


def test_host_suspend_advances_boot_time_but_not_monotonic_time() -> None:
    async def main(loop: VirtualLoop) -> None:
        host, seen = Host(loop, "a"), list[float]()
        host.start(tick(seen))
        await asyncio.sleep(1.5)
        host.suspend(10)
        await asyncio.sleep(10.4)
        assert seen == [0, 1]
        await asyncio.sleep(0.2)
        assert seen == [0, 1, 2]
        assert host.clock.boottime_ms() == 12_100
        assert host.clock.monotonic() == pytest.approx(2.1)
        await host.cancel_remaining_tasks()

    run(main)


def test_overlapping_suspensions_count_their_common_time_once() -> None:
    async def main(loop: VirtualLoop) -> None:
        host, seen = Host(loop, "a"), list[float]()
        host.start(tick(seen))
        await asyncio.sleep(1.5)
        host.suspend(6)
        await asyncio.sleep(2)
        host.suspend(8)
        host.suspend(1)
        await asyncio.sleep(8.6)
        assert seen == [0, 1, 2]
        assert host.clock.monotonic() == pytest.approx(2.1)
        await host.cancel_remaining_tasks()

    run(main)


def test_simulated_clock_does_not_count_busy_time_twice() -> None:
    now = 10.0
    clock = SimulatedClock(lambda: now, rate=2)
    clock.add_busy_time(3)
    assert clock.monotonic() == 16

    now = 12.0
    assert clock.monotonic() == 16
    clock.add_busy_time(1)
    assert clock.monotonic() == 18

    now = 15.0
    assert (clock.monotonic(), clock.boottime_ms()) == (20, 20_000)


def test_blocking_call_advances_time_and_delays_only_its_own_host() -> None:
    async def main(loop: VirtualLoop) -> None:
        one, other = Host(loop, "a"), Host(loop, "b")
        seen, others = list[float](), list[float]()
        one.start(tick(seen))
        other.start(tick(others))
        await asyncio.sleep(0.5)

        def work() -> None:
            before = loop.time()
            one.block(2)
            one.block(1)
            assert loop.time() == pytest.approx(before + 3)

        one.call(work)
        await asyncio.sleep(3.6)
        assert others == [0, 1, 2, 3, 4]
        assert seen == [0, 3.5]
        await one.cancel_remaining_tasks()
        await other.cancel_remaining_tasks()

    run(main)


def test_fast_clock_makes_timers_fire_early() -> None:
    async def main(loop: VirtualLoop) -> None:
        host, seen = Host(loop, "a"), list[float]()
        host.clock.set_rate(2.0)
        host.start(tick(seen))
        await asyncio.sleep(1.1)
        assert seen == [0, 1, 2]
        host.clock.jump(-3600)
        assert host.clock.monotonic() == pytest.approx(2.2)
        assert host.clock.wall_ms() % 86_400_000 == 86_400_000 - 3_600_000 + 2_200
        with pytest.raises(ValueError, match="runs forward"):
            host.clock.set_rate(0)
        await host.cancel_remaining_tasks()

    run(main)
