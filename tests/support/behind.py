"""Ways to make a member fall behind while it still follows its leader."""

from collections.abc import Callable

from copycat.raft.core.events import DiskSpaceChanged
from copycat.raft.core.follower import Follower
from copycat.raft.server.server import RaftServer
from tests.support.clocks import StoppableClock
from tests.support.loop_cluster import LoopCluster
from tests.support.waiting import wait_until


def stop_applying(server: RaftServer) -> Callable[[], None]:
    """Make the member store entries and apply none, as if it had much to catch up on. Returns what resumes it."""
    driver = server.driver
    assert driver is not None
    driver._apply_committed = lambda began_ms: None  # type: ignore[method-assign]  # of this driver only
    driver._is_log_unreadable = True  # so that it does not take turn after turn

    def resume() -> None:
        del driver._apply_committed
        driver._resume_log_reads()

    return resume


async def fill_disk(server: RaftServer) -> None:
    """Make the member store no more entries, as it does when its disk is full."""
    driver = server.driver
    assert driver is not None
    driver.post(DiskSpaceChanged(False))
    await wait_until(lambda: server.member.id in driver.raft.full_disk_members)


async def stop_while_fresh(cluster: LoopCluster, clock: StoppableClock, name: str) -> None:
    """Stop the clock at a moment at which the follower knows enough to answer by itself."""
    driver = cluster.servers[name].driver
    assert driver is not None

    def stopped() -> bool:
        clock.stop()
        role = driver.raft.role
        if (
            isinstance(role, Follower)
            and role.serializable_read_index == cluster.applied(name)
            and clock.boottime_ms() <= role.serializable_reads_until_ms
        ):
            return True
        clock.go_on()
        return False

    await cluster.level()
    await wait_until(stopped)
