"""Tests of a stored Celery beat schedule that several beats, applications and releases share."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from tools.release.commits import COMMITS, PREVIOUS_COMMIT
from tools.release.released import released

from copycat.blocking import DistributedLock, DistributedMap
from copycat.errors import ConfigurationError, NoLeaderError, OverloadedError, PermissionDeniedError
from copycat.plugins import Location
from copycat.util.waiting import Backoff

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

    def beat(self, *names, main="shop", hour=None, **settings):
        app = celery.Celery(main, broker=self.url, set_as_current=False)
        app.now = lambda: self.now.astimezone(app.timezone)
        daily = timedelta(days=1) if hour is None else celery.schedules.crontab(minute=0, hour=hour)
        entries = {name: {"task": "work", "schedule": daily} for name in names}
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
    for path in (schedule.LAST_SENT_PATH, schedule.ENTRY_OWNERS_PATH, schedule.ENTRY_ZONES_PATH):
        place.handle(path, DistributedMap).clear()
    site = Site(url)
    yield site
    for beat in site.beats:
        beat.close()


@pytest.mark.long
def test_readded_schedule_entry_waits_full_interval_before_running(site):
    site.deploy("invoices", "report")
    site.deploy("report")
    site.advance(10)

    assert site.deploy("invoices", "report") == ["report"]
    site.advance(1)
    assert site.deploy("invoices") == ["invoices"]


@pytest.mark.slow
def test_stored_state_of_removed_entry_eventually_expires(site, place, monkeypatch):
    site.deploy("invoices", "report")
    monkeypatch.setattr(schedule, "REMOVED_ENTRY_TTL_SECONDS", 0.01)
    site.deploy("report")

    pauses = Backoff(0.01)
    for path in (schedule.LAST_SENT_PATH, schedule.ENTRY_OWNERS_PATH):
        while list(place.handle(path, DistributedMap).keys()) != ["report"]:
            pauses.sleep_blocking()


def test_running_beat_forgets_entry_deleted_from_its_schedule(site):
    beat = site.beat("invoices")
    site.run(beat)
    del beat.schedule["invoices"]
    site.run(beat)
    beat.close()
    site.advance(10)

    assert site.deploy("invoices") == []


@pytest.mark.slow
@pytest.mark.parametrize("other", [{"main": "billing"}, {"task_default_queue": "billing"}])
def test_beat_keeps_entries_of_another_application(site, other):
    site.deploy("invoices", "cleanup", **other)
    site.deploy("report", "cleanup")
    site.deploy()
    site.advance(1)

    assert site.deploy("invoices", "cleanup", **other) == ["cleanup", "invoices"]


def test_standby_beat_with_old_schedule_does_not_resend_removed_entry(site):
    first, standby = site.beat("invoices"), site.beat("invoices")
    site.advance(10)
    assert site.run(first) == ["invoices"]
    first.close()
    site.deploy()

    assert site.run(standby) == []


@pytest.mark.slow
def test_beats_with_different_schedule_names_send_independently(site):
    beats = [site.beat("report"), site.beat("report", beat_schedule_name="billing")]
    site.advance(1)

    assert [site.run(beat) for beat in beats] == [["report"], ["report"]]
    assert site.run(site.beat("report", beat_schedule_name="billing")) == []


@pytest.mark.parametrize("name", [7, "two words", "x" * 101])
def test_invalid_beat_schedule_name_is_rejected(site, name):
    with pytest.raises(ConfigurationError, match="beat_schedule_name is"):
        site.beat(beat_schedule_name=name)


@pytest.mark.parametrize("has_sent_before", [False, True])
def test_standby_beat_warns_once_about_entries_that_active_beat_never_sends(site, caplog, has_sent_before):
    if has_sent_before:
        site.deploy("invoices", main="billing")
    sending, waiting = site.beat("report"), site.beat("invoices", "report")
    site.advance(1)
    site.run(sending)

    site.run(waiting, ticks=20)

    (warning,) = caplog.messages
    assert "entries: 'invoices'. " in warning
    assert "beat_schedule_name" in warning


SECOND_CHECK = schedule.TICKS_PER_STANDBY_CHECK + 1


@pytest.mark.parametrize("difference", ["name", "task"])
def test_standby_beat_of_another_application_fails_at_its_second_check(site, difference):
    site.run(site.beat("report"))
    waiting = site.beat("invoices" if difference == "name" else "report", main="billing")
    if difference == "task":
        waiting.schedule["report"].task = "billing.report"
    site.run(waiting, ticks=SECOND_CHECK - 1)

    with pytest.raises(ConfigurationError, match=r"'shop:celery' .* lacks these entries: .* beat_schedule_name"):
        waiting.tick()


@pytest.mark.parametrize("seconds", [20, pytest.param(3600, marks=pytest.mark.nightly)])
def test_standby_beat_with_a_further_entry_waits_an_hour_for_a_deployment(site, monkeypatch, seconds):
    if seconds < 3600:
        monkeypatch.setattr(schedule, "CHECKS_BESIDE_OTHER_RELEASE", 5)
    site.run(site.beat("report"))
    waiting = site.beat("invoices", "report")
    site.run(waiting, ticks=round(seconds / schedule.LOCK_POLL_SECONDS))

    with pytest.raises(ConfigurationError, match=r"lacks these entries: 'invoices'\. "):
        waiting.tick()


@pytest.mark.slow
@pytest.mark.parametrize("where", ["process", "thread"])
def test_embedded_standby_beat_logs_the_error_each_minute_and_takes_over(site, caplog, where):
    sending, waiting = site.beat("report"), site.beat("invoices", main="billing")
    site.run(sending)
    if where == "process":
        waiting._parent_worker_pid = os.getppid()
        site.run(waiting, ticks=SECOND_CHECK + 60)
    else:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(site.run, waiting, SECOND_CHECK + 60).result()

    assert [each.levelname for each in caplog.records if "beat_schedule_name" in each.message] == ["ERROR"] * 2
    sending.close()
    site.advance(1)
    assert site.run(waiting) == ["invoices"]


def test_standby_beat_of_a_renamed_application_waits_if_its_entries_are_sent(site):
    sending = site.beat("report")
    site.run(sending)
    sending.add(name="invoices", task="work", schedule=timedelta(days=1))
    site.run(sending)

    assert site.run(site.beat("invoices", main="store"), ticks=2 * SECOND_CHECK) == []


def test_standby_beat_ignores_the_schedule_of_an_earlier_holder_of_the_lock(site, place):
    site.deploy("report")
    with place.handle(schedule.LOCK_PATH, DistributedLock).hold():  # as a beat of 0.18 does
        assert site.run(site.beat("invoices", main="billing"), ticks=2 * SECOND_CHECK) == []


@pytest.mark.parametrize("refusal", [PermissionDeniedError, OverloadedError])
def test_beats_work_if_the_record_of_the_active_schedule_is_refused(site, monkeypatch, caplog, refusal):
    def refuse(_):
        raise refusal("not at celery/active")

    monkeypatch.setattr(schedule.Scheduler, "_active_schedule", property(refuse))
    sending, waiting = site.beat("report"), site.beat("invoices", main="billing")
    site.advance(1)

    assert [site.run(sending), site.run(waiting, ticks=SECOND_CHECK)] == [["report"], []]
    assert "does not send these entries: 'invoices'" in caplog.text


def test_entry_without_a_task_does_not_stop_the_others(site):
    beat = site.beat("report")
    beat.add(name="broken", schedule=timedelta(days=9))
    site.advance(1)

    assert site.run(beat) == ["report"]


def test_beat_refuses_a_key_prefix_that_is_not_its_namespace(site):
    options = {"global_keyprefix": "shop:"}
    with pytest.raises(ConfigurationError, match="global_keyprefix is 'shop:'"):
        site.beat(broker_transport_options=options)

    assert site.beat(broker_transport_options=options | {"open": {"namespace": "shop"}}).schedule == {}


def test_beat_does_not_advise_the_removal_of_another_brokers_key_prefix(site):
    settings = {"broker_url": "memory://", "beat_place": site.url}
    options = {"global_keyprefix": "shop:"}
    with pytest.raises(ConfigurationError, match=r'at beat_place\. Stop all beats, and then put .*"namespace": "shop"'):
        site.beat(broker_transport_options=options, **settings)

    assert site.beat(broker_transport_options=options | {"open": {"namespace": "shop"}}, **settings).schedule == {}


def test_standby_beat_does_not_warn_while_active_beat_sends_its_entries(site, caplog):
    sending, waiting = site.beat("report"), site.beat("report")
    for _ in range(4):
        site.run(sending)
        site.advance(1)
        site.run(waiting, ticks=schedule.TICKS_PER_STANDBY_CHECK)  # which finds the entry due each time

    assert caplog.messages == []


@pytest.mark.long
@pytest.mark.parametrize("name", ["x" * 5000, "lone \udc80", 7], ids=["long", "surrogate", "number"])
def test_schedule_entry_can_have_any_name_that_celery_accepts(site, name):
    site.deploy(name)
    site.advance(1)

    assert [site.deploy(name), site.deploy(name)] == [[name], []]


def fail_once(monkeypatch, method):
    def fail(*arguments, **options):
        monkeypatch.undo()
        raise NoLeaderError("connection refused")

    monkeypatch.setattr(DistributedMap, method, fail)


def test_entry_due_during_outage_is_sent_after_recovery(site, monkeypatch, caplog):
    beat = site.beat("report")
    site.run(beat)
    site.advance(1)
    fail_once(monkeypatch, "put")

    assert site.run(beat) == ["report"]
    assert "connection refused" in caplog.text


def test_outage_during_beat_takeover_does_not_resend_entry(site, monkeypatch):
    first, second = site.beat("report"), site.beat("report")
    site.advance(1)
    assert site.run(first) == ["report"]
    first.close()
    fail_once(monkeypatch, "get_many")

    assert site.run(second) == []


@pytest.mark.slow
@pytest.mark.parametrize("start", ["restart", "standby", "outage"])
@pytest.mark.parametrize(
    ("zone", "changed_at", "next_hour"),
    [("America/New_York", 12, 32), ("America/New_York", 5, 8), ("Asia/Tokyo", 20, 42)],
)
def test_crontab_entry_is_timed_from_the_takeover_in_a_new_zone(site, monkeypatch, start, zone, changed_at, next_hour):
    old = site.beat("invoices", hour=3)
    new = site.beat("invoices", hour=3, timezone=zone)
    site.now = START + timedelta(hours=3)
    assert [site.run(old), site.run(new)] == [["invoices"], []]
    old.close()
    site.now = START + timedelta(hours=changed_at)
    if start == "restart":
        new = site.beat("invoices", hour=3, timezone=zone)
    elif start == "outage":
        fail_once(monkeypatch, "put")

    assert site.run(new) == []
    site.now = START + timedelta(hours=next_hour, minutes=-1)
    assert site.run(new) == []
    new.close()
    site.now += timedelta(minutes=30)
    assert site.deploy("invoices", hour=3, timezone=zone) == ["invoices"]


@pytest.mark.slow
def test_new_zone_does_not_delay_an_interval(site):
    site.deploy("report")
    site.advance(1)

    assert site.deploy("report", timezone="Asia/Tokyo") == ["report"]


@pytest.mark.slow
def test_missing_zone_is_no_change_and_a_removed_entry_loses_its_zone(site, place):
    zones = place.handle(schedule.ENTRY_ZONES_PATH, DistributedMap)
    site.deploy("invoices", hour=3, timezone="Asia/Tokyo")
    zones.clear()
    site.advance(1)

    assert site.deploy("invoices", hour=3, timezone="Asia/Tokyo") == ["invoices"]
    assert dict(zones.items()) == {"invoices": "Asia/Tokyo"}
    site.deploy()
    assert zones.size() == 0


@pytest.mark.slow
@pytest.mark.parametrize("refusal", [PermissionDeniedError, OverloadedError])
def test_beat_sends_entries_if_the_map_of_zones_is_refused(site, monkeypatch, caplog, refusal):
    def refuse(_):
        raise refusal("not at celery/zones")

    monkeypatch.setattr(schedule.Scheduler, "_entry_zones", property(refuse))
    site.deploy("invoices", "removed", hour=3)
    site.advance(1)

    assert site.deploy("invoices", hour=3) == ["invoices"]
    assert "cannot record time zones" in caplog.text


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
def test_beats_of_previous_and_current_release_never_both_send_an_entry(tmp_path):
    place = Location(tmp_path / "data", setting="TEST")
    site = Site(f"copycat://{place}")
    command = [sys.executable, "-c", OLD_BEAT, site.url]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=released(PREVIOUS_COMMIT).environment(), **pipes) as old:

        def tell_old(line):
            print(line, file=old.stdin, flush=True)
            return old.stdout.readline().split()

        assert tell_old(site.now) == [COMMITS[PREVIOUS_COMMIT]]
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
