"""Tests that Copycat uses real time while a user's test freezes the clock. Each case runs in its own process."""

from pathlib import Path
from textwrap import dedent

import pytest

from tests.process.host_program import run
from tests.support.repository import ROOT

pytestmark = pytest.mark.process

FREEZE = {
    "freezegun": "import freezegun\nfrozen = freezegun.freeze_time('2001-02-03')\n",
    "time_machine": "import time_machine\nfrozen = time_machine.travel('2001-02-03', tick=False)\n",
}
OPEN = """
from copycat import blocking
from copycat.errors import LockTimeoutError
from copycat.util.clock import SystemClock
cc = blocking.open("data", shared=True, session_timeout=60)
lock, other = (cc.create("lock", blocking.DistributedLock) for _ in range(2))
lock.lock()
"""
USE = """
import dataclasses, datetime

@dataclasses.dataclass
class Visit:
    at: datetime.datetime
    days: list[datetime.date]

def use():
    assert other.try_lock() is None
    try:
        cc.create("queue", blocking.DistributedQueue).get(timeout=0.02)
    except LockTimeoutError:
        pass
    visit = Visit(datetime.datetime.now(), [datetime.date.today()])
    visits = cc.create("visits", blocking.DistributedMap[str, Visit])
    visits.put("ann", visit)
    assert visits.get("ann") == visit
    times = cc.create("times", blocking.DistributedMap[str, datetime.datetime])
    times.put("ann", visit.at, ttl=0.02)
    while times.get("ann") is not None:
        pass
    assert SystemClock().wall_ms() > 1_600_000_000_000
    assert SystemClock().monotonic() < 900_000_000
    print(visit.at.year == 2001)

use()
frozen.stop()
use()
lock.unlock()
cc.close()
"""


@pytest.mark.long
@pytest.mark.parametrize("library", FREEZE)
def test_lock_timeouts_work_when_time_is_frozen_after_open(library: str, tmp_path: Path) -> None:
    pytest.importorskip(library)
    assert run(FREEZE[library] + OPEN + "frozen.start()" + USE, tmp_path) == ["True", "False"]


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_lock_timeouts_work_when_time_is_frozen_before_import(loop: str, tmp_path: Path) -> None:
    pytest.importorskip("freezegun")
    begin = "frozen.start()\n" + ("sys.modules['uvloop'] = None" if loop == "asyncio" else "")
    program = FREEZE["freezegun"] + begin + OPEN + "import copycat.portable.exporting" + USE
    assert run(program, tmp_path, is_fresh=True) == ["True", "False"]


@pytest.mark.long
def test_event_loop_ignores_frozen_time_without_uvloop(tmp_path: Path) -> None:
    pytest.importorskip("freezegun")
    program = FREEZE["freezegun"] + "sys.modules['uvloop'] = None" + OPEN + "frozen.start()" + USE
    assert run(program, tmp_path) == ["True", "False"]


@pytest.mark.long
def test_async_api_works_under_freezegun_with_real_asyncio_option(tmp_path: Path) -> None:
    pytest.importorskip("freezegun")
    call = 'freeze_time("2024-02-29", real_asyncio=True)'
    assert call in (ROOT / "docs/how-to/test-your-program.md").read_text()
    program = f"""
        import copycat
        from copycat.coordination import DistributedLock
        from freezegun import freeze_time

        async def main():
            async with copycat.open("data", session_timeout=60) as cc:
                lock = await cc.create("lock", DistributedLock)
                async with lock.hold() as held:
                    with {call}:
                        print(await lock.try_lock(timeout=0.02), held.lost)

        asyncio.run(main())
        """
    assert run(dedent(program), tmp_path) == ["None False"]
