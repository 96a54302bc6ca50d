"""Tests that each protective setting in the guides' programs prevents a failure that occurs without the setting."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from copycat import blocking
from copycat.errors import ConnectError
from copycat.testing.processes import clean_environment
from tests.support.forked import Popen, run
from tests.support.manual import EXAMPLES, blocks

pytest.importorskip("django")
pytest.importorskip("celery")
from copycat.django import Cache
from tests.django.outages import outage
from tests.support.waiting import block_until

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long, pytest.mark.timeout(300)]

DOCS = EXAMPLES.parent / "docs"
DJANGO = DOCS / "how-to/use-django.md"
CELERY = DOCS / "how-to/use-celery.md"
HOLD = "print(flush=True); input()"
SET_UP_DJANGO = "import django, django.conf; django.conf.settings.configure(CACHES=CACHES); django.setup()\n"
TASKS = """
@app.task(name="note")
def note(text):
    with open("notes", "a") as notes:
        notes.write(text)
"""


def find_block(page, text):
    return next(block for block in blocks(page) if text in block)


def replace(program, old, new=""):
    assert old in program
    return program.replace(old, new)


def open_cache(place, alias, **options):
    names = {}
    exec(blocks(DJANGO)[0] + find_block(DJANGO, '"once"'), names)
    return Cache(str(place), {"OPTIONS": names["CACHES"][alias].get("OPTIONS", {}) | options})


@pytest.mark.parametrize("alias", ["default", "once"])
def test_add_reports_an_outage_instead_of_a_duplicate(place, alias):
    with outage():
        assert open_cache(place, alias, RAISE_ERRORS=False).add("event", 1) is False
        with pytest.raises(ConnectError):
            open_cache(place, alias).add("event", 1)


def test_cached_pages_do_not_evict_the_keys_of_add(place):
    pages = open_cache(place, "default", LIMIT=1 << 20)
    once = open_cache(place, "once")
    assert [cache.add("payment", 1) for cache in (pages, once)] == [True, True]

    pages.set_many(dict.fromkeys(range(20), bytes(100_000)))

    assert [cache.add("payment", 1) for cache in (pages, once)] == [True, False]


def hold_after(opening):
    return f"from copycat.blocking import *\nwith {opening}.create('invoices', DistributedLock): {HOLD}"


def make_holder(name):
    """Return a guide's program that holds a lock named "invoices" until it is killed."""
    settings = blocks(DJANGO)[0]
    if name == "lock":
        program = blocks(DOCS / "resources/lock.md")[1]
        return replace(program, 'print("no other process writes invoices")', HOLD)
    if name == "coming from":
        opening = re.search(r"`cc` is `copycat\.(.*?)`", (DOCS / "reference/coming-from.md").read_text("utf-8"))[1]
        return hold_after(opening)
    if name == "view":
        view = re.sub("return .*", HOLD, find_block(DJANGO, "def invoices"))
        return f"{settings}{SET_UP_DJANGO}{view}invoices(None)"
    command = replace(find_block(DJANGO, "LockedCommand"), "...", HOLD)
    call = "Command.lock = 'invoices'; django.core.management.call_command(Command())"
    return settings + SET_UP_DJANGO + command + call


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["lock", "coming from", "view", "command"])
def test_lock_outlasts_a_pause_of_its_holder(tmp_path, monkeypatch, name):
    monkeypatch.setenv("COPYCAT_KEEPER", "0")
    limited = hold_after('open("data/", shared=True, session_timeout=7)')  # longer than the default

    @contextmanager
    def pause_holder(folder, program):
        """Yield a function that returns whether the lock is still held."""
        command = [sys.executable, "-c", program.replace("/srv/shop", str(folder))]
        with (
            blocking.open(folder / "data", shared=True) as cc,
            Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder,
        ):
            try:
                assert holder.stdout.readline()
                os.kill(holder.pid, signal.SIGSTOP)
                (path,) = cc.paths()
                if name == "view" and program != limited:
                    yield cc.get(path, blocking.DistributedMap).size
                else:
                    yield cc.get(path, blocking.DistributedLock).is_locked
            finally:
                holder.kill()

    with (
        pause_holder(tmp_path / "printed", make_holder(name)) as is_held,
        pause_holder(tmp_path / "limited", limited) as is_held_with_limit,
    ):
        block_until(lambda: not is_held_with_limit())
        assert is_held()


class Shop:
    """A Celery application in `folder`, whose task appends its argument to a file."""

    def __init__(self, folder, program):
        self.folder = folder
        (folder / "shop.py").write_text(replace(program, "/srv/shop", str(folder)) + TASKS, encoding="utf-8")
        (folder / "notes").touch()

    def execute(self, code):
        run([sys.executable, "-c", f"from shop import *\n{code}"], cwd=self.folder, check=True)

    @contextmanager
    def worker(self, line):
        line = replace(line, "celery --app", f"{sys.executable} -m celery --app").replace("/srv/shop", str(self.folder))
        command = ["env", *line.split(), "--pool", "solo", "--without-mingle"]
        with subprocess.Popen(command, cwd=self.folder, env=clean_environment()) as process:
            try:
                yield
            finally:
                process.terminate()

    def wait_for_notes(self, condition):
        path = self.folder / "notes"
        block_until(lambda: condition(path.read_text("utf-8")))
        return path.read_text("utf-8")


@pytest.mark.nightly
def test_busy_queue_does_not_starve_another(tmp_path):
    shop = Shop(tmp_path, blocks(CELERY)[0])
    shop.execute("for queue in 'b' + 'a' * 40: note.apply_async([queue], queue=queue)")

    with shop.worker("celery --app shop worker --queues a,b"):
        notes = shop.wait_for_notes(lambda notes: "b" in notes)

    assert notes.index("b") < 20


@pytest.mark.nightly
@pytest.mark.parametrize("omitted", ["", "CELERY_WORKER_REVOKE_EXPIRES=31536000", "--statedb /srv/shop/%n.state"])
def test_revocation_survives_a_week_and_a_restart(tmp_path, omitted):
    line = replace(re.search(r"(?m)^CELERY_WORKER.*", CELERY.read_text("utf-8"))[0], omitted)
    # Celery purges in this way whenever it adds or saves revocations.
    aging_task = """
@app.task
def age_revocations():
    import time
    from celery.worker.state import revoked
    revoked.purge(now=time.monotonic() + 7 * 86400)
"""
    shop = Shop(tmp_path, blocks(CELERY)[0] + aging_task)
    with shop.worker(line):
        # No worker takes from this queue yet, so the task waits there as a task with an ETA does.
        shop.execute(
            "note.delay('').get(); task = note.apply_async(['revoked '], queue='later')\n"
            "assert app.control.revoke(task.id, reply=True, limit=1, timeout=60)\n"
            "age_revocations.delay().get(); note.apply_async(['end'], queue='later')"
        )

    with shop.worker(f"{line} --queues later"):
        assert shop.wait_for_notes(lambda notes: "end" in notes) == ("revoked end" if omitted else "end")
