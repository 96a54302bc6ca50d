"""Ways to make a member fall behind while it still follows its leader."""

from collections.abc import Callable

from copycat.raft.core.events import DiskSpaceChanged
from copycat.raft.server.server import RaftServer
from tests.io.transport.support import wait_until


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
