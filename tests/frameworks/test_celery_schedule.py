"""Tests of a stored Celery beat schedule that several beats, applications and releases share."""

import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from copycat.blocking import DistributedMap
from copycat.errors import ConfigurationError, NoLeaderError
from copycat.plugins import Location
from copycat.util.waiting import Backoff
from tests.releases.released import released

celery = pytest.importorskip("celery")
schedule = pytest.importorskip("copycat.celery.schedule")

START = datetime(2030, 1, 1, tzinfo=UTC)


class Beat(schedule.Scheduler):
    """Records what it would send."""

    producer = None

    def apply_async(self, entry, **options):
        self.log.append(entry.name)


class Site:
    """Beats with daily entries and a common clock."""

    def __init__(self, url):
        self.url = url
        self.now = START
        self.sent = []
        self.beats = []

    def beat(self, *names, main="shop", **settings):
        app = celery.Celery(main, broker=self.url, set_as_current=False)
        app.now = lambda: self.now
        entries = {name: {"task": "work", "schedule": timedelta(days=1)} for name in names}
        app.conf.update(beat_schedule=entries, result_expires=None, **settings)
        beat = Beat(app)
        beat.log = self.sent
        self.beats.append(beat)
        return beat

    def run(self, beat, ticks=3):
        """Return what a beat sends in a few ticks."""
        self.sent.clear()
        for _ in range(ticks):
            beat.tick()
        return sorted(self.sent)

    def deploy(self, *names, **options):
        """Start a beat, and stop it after a few ticks. Returns what it has sent."""
        beat = self.beat(*names, **options)
        sent = self.run(beat)
        beat.close()
        return sent

    def advance(self, days):
        self.now += timedelta(days=days)


@pytest.fixture
def site(place, url):
    for path in (schedule.SENT, schedule.OWNERS):
        place.handle(path, DistributedMap).clear()
    site = Site(url)
    yield site
    for beat in site.beats:
        beat.close()


def test_an_entry_that_comes_back_waits_for_its_time(site):
    site.deploy("invoices", "report")
    site.deploy("report")
    site.advance(10)

    assert site.deploy("invoices", "report") == ["report"]
    site.advance(1)
    assert site.deploy("invoices") == ["invoices"]


def test_nothing_remains_of_a_forgotten_entry_in_the_end(site, place, monkeypatch):
    site.deploy("invoices", "report")
    monkeypatch.setattr(schedule, "FORGOTTEN_SECONDS", 0.01)
    site.deploy("report")

    pauses = Backoff(0.01)
    for path in (schedule.SENT, schedule.OWNERS):
        while list(place.handle(path, DistributedMap).keys()) != ["report"]:
            pauses.block()


def test_an_entry_is_forgotten_when_it_leaves_the_schedule_of_a_running_beat(site):
    beat = site.beat("invoices")
    site.run(beat)
    del beat.schedule["invoices"]
    site.run(beat)
    beat.close()
    site.advance(10)

    assert site.deploy("invoices") == []


@pytest.mark.parametrize("other", [{"main": "billing"}, {"task_default_queue": "billing"}])
def test_a_beat_keeps_the_entries_of_another_application(site, other):
    site.deploy("invoices", "cleanup", **other)
    site.deploy("report", "cleanup")
    site.deploy()
    site.advance(1)

    assert site.deploy("invoices", "cleanup", **other) == ["cleanup", "invoices"]


def test_a_beat_with_the_previous_schedule_does_not_repeat_a_forgotten_entry(site):
    first, standby = site.beat("invoices"), site.beat("invoices")
    site.advance(10)
    assert site.run(first) == ["invoices"]
    first.close()
    site.deploy()

    assert site.run(standby) == []


def test_applications_with_their_own_schedule_names_both_send(site):
    beats = [site.beat("report"), site.beat("report", beat_schedule_name="billing")]
    site.advance(1)

    assert [site.run(beat) for beat in beats] == [["report"], ["report"]]
    assert site.run(site.beat("report", beat_schedule_name="billing")) == []


@pytest.mark.parametrize("name", [7, "two words", "x" * 101])
def test_an_invalid_schedule_name_is_refused(site, name):
    with pytest.raises(ConfigurationError, match="beat_schedule_name is"):
        site.beat(beat_schedule_name=name)


@pytest.mark.parametrize("has_sent_before", [False, True])
def test_a_waiting_beat_warns_once_of_entries_that_are_not_sent(site, caplog, has_sent_before):
    if has_sent_before:
        site.deploy("invoices", main="billing")
    sending, waiting = site.beat("report"), site.beat("invoices", "report", main="billing")
    site.advance(1)
    site.run(sending)

    site.run(waiting, ticks=20)

    (warning,) = caplog.messages
    assert "entries: 'invoices'. " in warning
    assert "beat_schedule_name" in warning


def test_a_waiting_beat_is_quiet_while_its_entries_are_sent(site, caplog):
    sending, waiting = site.beat("report"), site.beat("report")
    for _ in range(4):
        site.run(sending)
        site.advance(1)
        site.run(waiting, ticks=schedule.CHECK_TICKS)  # which finds the entry due each time

    assert caplog.messages == []


@pytest.mark.parametrize("name", ["x" * 5000, "lone \udc80", 7], ids=["long", "surrogate", "number"])
def test_an_entry_may_have_any_name_that_celery_accepts(site, name):
    site.deploy(name)
    site.advance(1)

    assert [site.deploy(name), site.deploy(name)] == [[name], []]


def fail_once(monkeypatch, method):
    def fail(*arguments, **options):
        monkeypatch.undo()
        raise NoLeaderError("connection refused")

    monkeypatch.setattr(DistributedMap, method, fail)


def test_an_entry_is_sent_after_an_outage_that_began_when_it_was_due(site, monkeypatch, caplog):
    beat = site.beat("report")
    site.run(beat)
    site.advance(1)
    fail_once(monkeypatch, "put")

    assert site.run(beat) == ["report"]
    assert "connection refused" in caplog.text


def test_an_outage_during_a_takeover_does_not_repeat_an_entry(site, monkeypatch):
    first, second = site.beat("report"), site.beat("report")
    site.advance(1)
    assert site.run(first) == ["report"]
    first.close()
    fail_once(monkeypatch, "get_many")

    assert site.run(second) == []


OLD_BEAT = """
import sys
from datetime import datetime, timedelta
from celery import Celery
import copycat.celery

class Beat(copycat.celery.Scheduler):
    producer = None

    def apply_async(self, entry, **options):
        print(entry.name, end="")

app = Celery("shop", broker=sys.argv[1])
app.now = lambda: now
app.conf.update(result_expires=None, beat_schedule={"report": {"task": "work", "schedule": timedelta(days=1)}})
now = datetime.fromisoformat(input())
beat = Beat(app)
print(copycat.__version__, flush=True)
for line in sys.stdin:
    if line == "close\\n":
        beat.close()
    else:
        now = datetime.fromisoformat(line.strip())
        for _ in range(3):
            beat.tick()
    print(flush=True)
"""


@pytest.mark.long
@pytest.mark.process
def test_a_beat_of_the_previous_release_and_a_new_one_never_both_send(tmp_path):
    place = Location(tmp_path / "data", setting="TEST")
    site = Site(f"copycat://{place}")
    command = [sys.executable, "-c", OLD_BEAT, site.url]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=released("8ba5934e").environment(), **pipes) as old:

        def tell_old(line):
            print(line, file=old.stdin, flush=True)
            return old.stdout.readline().split()

        assert tell_old(site.now) == ["0.9.0"]
        new = site.beat("report")
        assert tell_old(site.now) == []
        site.advance(1)
        assert [site.run(new), tell_old(site.now)] == [[], ["report"]]
        tell_old("close")
        assert site.run(new) == []
        site.advance(1)
        assert [tell_old(site.now), site.run(new)] == [[], ["report"]]
        new.close()
        site.deploy()  # which forgets the entry, while the old beat still has it
        assert tell_old(site.now) == []
        site.advance(1)
        assert [site.run(new), tell_old(site.now)] == [[], ["report"]]
    place.copycat.close()
