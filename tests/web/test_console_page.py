"""The console as people see it: offline, in both themes, on a phone and a desktop, by keyboard alone, under a prefix.

With PICTURES=docs/pictures in the environment this also takes the pictures that the docs show.
"""

import asyncio
import math
import os
import re
import threading
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from tools.site.browser import DOWN, ENTER, ESCAPE, MISSING, TAB, Browser

import copycat
from copycat import CopycatReplica, open_all
from copycat.adapters.base import ADAPTERS, ConsolePageReader
from copycat.atomic import DistributedCounter
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedQueue, DistributedTopic
from copycat.errors import CopycatError, PermissionDeniedError, StorageError
from copycat.io.transport.local import LocalTransport
from copycat.raft.core.config import RaftConfig
from copycat.raft.inquiry import StatusByMember, is_status_of_reachable_member
from copycat.raft.protocol.status import StatusDetailsRequest
from copycat.raft.server.status import KINDS, PUBLIC_STATUS_FIELDS
from copycat.resource import StateMachine, command
from copycat.resource.operations import LIST
from copycat.testing.processes import free_ports
from copycat.web import pages as waits
from copycat.web.overview import RUNBOOK_OVERRIDES, QuerySpec, ReadResults
from tests.web.console_site import MARKUP, Site, serve

pytestmark = [
    pytest.mark.long,
    pytest.mark.process,
    pytest.mark.skipif(bool(MISSING), reason=f"needs {' and '.join(MISSING)}"),
]

PICTURES = os.environ.get("PICTURES")
PICTURE_BYTES_MAX = 150_000
PATIENT = RaftConfig(election_timeout_ms=2_000, heartbeat_ms=200, lease_ms=1_000)  # for a busy host
READY = """document.querySelector('#member-list td') && document.querySelector('#content * *')
    && document.querySelector('#session-list td')"""


@asynccontextmanager
async def cluster() -> AsyncIterator[CopycatReplica]:
    """Two of three members, with something to see; the member that is to serve the console."""
    ports = free_ports(3)
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True))
    replicas = [
        CopycatReplica(
            name,
            members,
            config=PATIENT,
            thread=False,
            name=f"orders-{name}",
        )
        for name in "abc"
    ]
    url = "copycat://" + ",".join(f"127.0.0.1:{port}" for port in ports)
    async with open_all(*replicas), AsyncExitStack() as stack:
        first, second, scheduler = [
            await stack.enter_async_context(copycat.open(url, name=name, session_timeout=8))
            for name in ("billing-1", "billing-2", "scheduler")
        ]
        await fill(first, second, scheduler, stack)
        for replica in replicas[:2]:
            remember_an_hour(replica)
        await replicas[2].close()
        yield replicas[1]


async def fill(first: Any, second: Any, scheduler: Any, stack: AsyncExitStack) -> None:
    """Resources, with who holds and who waits."""
    users = await first.create("users", DistributedMap)
    people: dict[str, Any] = {"ann": 41, "bob": {"age": 29, "city": "Ulm"}, "carol": MARKUP, "dave": 33}
    await asyncio.gather(*(users.put(name, value) for name, value in people.items()))
    await asyncio.gather(*(users.put(f"user-{number:04}", {"age": 18 + number % 60}) for number in range(1_200)))
    await (await first.create("flags", DistributedMap)).put("new-checkout", True)
    await (await first.create("visits", DistributedCounter)).add(18_204)
    await (await first.create("prices", DistributedTopic)).on_message(print)
    mail = await scheduler.create("mail", DistributedQueue[str])
    for letter, delay in (("to ann", 0), ("to bob", 0), ("to carol", 3600)):
        await mail.put(letter, delay=delay)
    stack.enter_context(taken(mail.take()))
    for client in (first, second):
        lock = await client.create("invoices", DistributedLock)
        stack.enter_context(taken(lock.hold()))
        await asyncio.sleep(0.1)
    stack.enter_context(taken((await scheduler.create("nightly", DistributedLeaderElection)).lead()))


class taken:  # noqa: N801  # reads like a function
    """Somebody who takes a lock or leads as soon as that is free, and keeps it."""

    def __init__(self, scope: Any) -> None:
        self._scope = scope

    def __enter__(self) -> None:
        self._task = asyncio.create_task(self._hold())

    def __exit__(self, *_: object) -> None:
        self._task.cancel()

    async def _hold(self) -> None:
        try:
            async with self._scope:
                await asyncio.get_running_loop().create_future()
        except CopycatError:
            pass


def remember_an_hour(replica: CopycatReplica) -> None:
    """As if it had run for so long, with a slow disk at one time."""
    assert replica.server.driver is not None
    replica.server.driver.snapshots.disk_space.free_bytes = 41 << 30
    flushes = replica.server.driver.flusher.durations
    flushes.__init__()  # type: ignore[misc]  # forget those of a busy host
    for _ in range(100_000):
        flushes.record(1_100_000)
    history, now = replica.server.health.write_history, time.time_ns() // 1_000_000
    history.update = lambda *_, **__: None  # type: ignore[method-assign]  # time is told here
    replica.server.health._check_event_loop_stalls = lambda late: None  # type: ignore[method-assign]  # tests make hosts busy
    for number in range(360):
        wave = 1 + 0.06 * math.sin(number / 28) + 0.05 * math.sin(number * 1.7) * math.cos(number * 0.9)
        history.samples.append(
            (now - (360 - number) * 10_000, 2_100 * wave, 4.6 * wave * (3.4 if 160 < number < 204 else 1))
        )


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    yield from serve(cluster())


@pytest.fixture(scope="module")
def shared_browser() -> Iterator[Browser]:
    with Browser() as browser:
        yield browser


@pytest.fixture
def browser(shared_browser: Browser) -> Browser:
    """The browser, without the page, requests and messages of whichever test used it last."""
    shared_browser.open("about:blank")
    shared_browser.requests()
    shared_browser.console_messages()
    return shared_browser


def picture(browser: Browser, name: str) -> None:
    if PICTURES:
        taken = browser.picture()
        assert len(taken) < PICTURE_BYTES_MAX
        Path(PICTURES, f"{name}.png").write_bytes(taken)


@pytest.mark.nightly_after(3)
@pytest.mark.parametrize("theme", ["light", "dark"])
@pytest.mark.parametrize("width", [375, 1280])
def test_page_renders_cluster_data_and_escapes_user_content(
    site: Site, browser: Browser, width: int, theme: str
) -> None:
    browser.look(width=width, height=1_000, theme=theme)
    browser.open(f"{site.url}?open=users")
    browser.wait_for(READY)
    browser.wait_for("document.body.innerText.includes('one more loss stops them')")

    assert all(each in browser.text for each in ("billing-1", "nightly", "18,204", "1,204 entries", MARKUP))
    assert browser.run("return document.images.length") == 0
    assert browser.run("return document.documentElement.scrollWidth") <= width
    background = browser.run("return getComputedStyle(document.body).backgroundColor")
    assert (sum(map(int, background[4:-1].split(","))) > 382) == (theme == "light")
    assert browser.console_messages() == []
    assert {url for url in browser.requests() if url.startswith("http") and not url.startswith(site.url)} == set()
    if (width, theme) in ((1280, "light"), (375, "dark")):
        picture(browser, "console" if width > 375 else "console-on-a-phone")


def test_page_shows_a_long_lock_wait_notice_and_linked_runbooks(
    site: Site, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The runbooks are served with the page, which makes no external requests."""
    monkeypatch.setattr(waits, "LONG_WAIT_MS", 0)
    browser.look(width=1280)
    browser.open(f"{site.url}?open=users")
    browser.wait_for(READY)

    assert "and 1 waits" in browser.wait_for("document.querySelector('.notice')?.innerText")
    browser.run("document.querySelector('.notice [data-id=\"wait invoices\"]').click()")
    browser.wait_for("document.getElementById('content').innerText.includes('holds it')")
    browser.wait_for("(top => top > 48 && top < innerHeight)($('resource-title').getBoundingClientRect().top)")
    browser.run("document.querySelector('.notice p:last-child a').click()")
    text = browser.wait_for("document.querySelector('dialog[open]')?.innerText")
    assert "end that process first" in text
    assert "export COPYCAT_MEMBERS=a=127.0.0.1:" in text
    browser.press(ESCAPE)
    # The members report no_spare only after some seconds. Until then, the headline links to another runbook.
    browser.wait_for("document.querySelector('#state strong').innerText.includes('one more loss stops them')")
    browser.run("document.querySelector('#state a').click()")
    text = browser.wait_for("document.querySelector('dialog[open]')?.innerText")
    assert text.startswith("No spare")
    assert "`" not in text
    browser.run("document.querySelector('dialog[open] a').click()")  # from one runbook to another
    assert "kill -CONT" in browser.wait_for("document.querySelector('dialog[open]')?.innerText")
    browser.press(ENTER)
    assert browser.run("return document.querySelector('dialog[open]')") is None
    assert browser.console_messages() == []

    browser.run("fetch = () => Promise.reject(new TypeError('Failed to fetch')); refreshAll()")
    browser.wait_for("/Old data, loaded[^]*had held it/.test($('waits').innerText)")


@pytest.mark.nightly
def test_stuck_lock_can_be_released_using_only_the_keyboard(site: Site, browser: Browser) -> None:
    browser.look(width=1280, height=1_000)
    browser.open(f"{site.url}?open=flags")
    browser.wait_for(READY)

    for _ in range(40):
        browser.press(TAB)
        if browser.run("return document.activeElement.dataset.id") == "flags":
            break
    browser.press(DOWN)  # to the path behind it
    browser.press(ENTER)
    browser.wait_for("document.getElementById('content').innerText.includes('billing-1 holds it')")
    for _ in range(40):
        browser.press(TAB)
        if browser.run("return document.activeElement.textContent") == "Release…":
            break
    browser.press(ENTER)
    assert "cannot be cancelled" in browser.wait_for("document.querySelector('dialog[open]')?.innerText")
    browser.wait_for("document.getElementById('ask-text').innerText.includes('It holds no other')")
    picture(browser, "console-release")
    browser.press(ESCAPE)
    assert browser.run("return document.querySelector('dialog[open]')") is None
    assert browser.run("return document.activeElement.textContent") == "Release…"

    browser.press(ENTER)
    browser.wait_for("!document.getElementById('ask-yes').disabled")
    browser.press(TAB + ENTER)
    browser.wait_for("document.getElementById('content').innerText.includes('billing-2 holds it')")
    assert browser.console_messages() == []


@pytest.mark.nightly_after(5)
@pytest.mark.parametrize("name", [*KINDS, *filter(None, RUNBOOK_OVERRIDES.values()), "exit-status-71"])
def test_the_page_shows_the_runbook_of_every_problem(site: Site, browser: Browser, name: str) -> None:
    browser.open(site.url)
    browser.run("return showRunbook(arguments[0])", name)
    text = browser.run("return document.querySelector('dialog[open]').innerText")

    assert "Do not" in text
    assert not re.search(r"`|\*\*|\]\(|^\d\. .*\n?\d\. ", text), "Markdown that the page does not know"


@pytest.mark.nightly
def test_runbook_link_works_when_opened_as_a_url(site: Site, browser: Browser) -> None:
    browser.open(site.url)
    # Until this problem has lasted long enough to be reported, the first link is that of the missing member.
    browser.wait_for("document.querySelector('#state strong')?.innerText.includes('one more loss stops them')")
    browser.open(browser.wait_for("document.querySelector('#state a')?.href"))

    assert browser.wait_for("document.querySelector('dialog[open]')?.innerText").startswith("No spare")


def test_queue_page_shows_taken_ready_and_delayed_items(site: Site, browser: Browser) -> None:
    browser.look(width=1280)
    browser.open(f"{site.url}?open=mail")
    browser.wait_for("document.getElementById('content')?.innerText.includes('Taken')")

    rows = browser.run("return [...document.querySelectorAll('#content tbody tr')].map(row => row.innerText)")
    taken, ready, later = ([cell.strip() for cell in row.split("\t")[1:]] for row in rows)
    assert (taken[:2], taken[3:]) == (['"to ann"', "scheduler"], ["1 time", "Release…"])
    assert (ready[::2], later[0], later[2][:3]) == (['"to bob"', "Now"], '"to carol"', "In ")
    assert browser.console_messages() == []


def test_map_page_supports_search_and_pagination(site: Site, browser: Browser) -> None:
    browser.look(width=1280)
    browser.open(f"{site.url}?open=users")
    browser.wait_for(READY)

    browser.run("document.querySelector('#content [data-id=next]').click()")
    browser.wait_for("document.getElementById('content').innerText.includes('26 to 50 of 1,204')")
    browser.run("document.getElementById('key').focus()")
    browser.press("user-11")
    browser.wait_for("document.getElementById('content').innerText.includes('user-1100')")
    assert browser.run("return document.activeElement.value") == "user-11"
    assert "user-1024" not in browser.run("return document.getElementById('content').innerText")
    assert browser.console_messages() == []


def test_pagination_follows_the_server_page_size_and_backs_out_of_empty_pages(
    site: Site, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ConsolePageReader, "rows_per_page", 10)
    browser.look(width=1280)
    browser.open(f"{site.url}?open=users")
    browser.wait_for(READY)

    for numbers in ("11 to 20", "21 to 30"):
        browser.run("document.querySelector('#content [data-id=next]').click()")
        browser.wait_for("document.getElementById('content').innerText.includes(arguments[0])", f"{numbers} of 1,204")
    # Act as if the entries of the next page had been deleted.
    browser.run("keyPaging.pages.push({ after: 'ff', first: 1205 }); resourcePanel.refreshIn()")
    browser.wait_for("keyPaging.pages.length === 3 && resourcePanel.fitsSelection")
    assert "21 to 30 of 1,204" in browser.text
    browser.run("sessionPaging.pages.push({ after: 1e17, first: 26 }); sessionsPanel.refreshIn()")
    browser.wait_for("sessionPaging.pages.length === 1")
    assert browser.console_messages() == []


@pytest.mark.nightly
def test_page_shows_connection_loss_and_recovers_when_back_online(site: Site, browser: Browser) -> None:
    browser.open(site.url)
    browser.wait_for(READY)
    network = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}

    browser.devtools("Network.emulateNetworkConditions", offline=True, **network)
    browser.wait_for("document.body.innerText.includes('server cannot be reached.')")
    browser.devtools("Network.emulateNetworkConditions", offline=False, **network)
    browser.wait_for("!document.body.innerText.includes('Old data')")
    browser.wait_for("document.body.innerText.includes('one more loss stops them')")
    browser.console_messages()  # of what it could not reach


def test_failed_snapshot_is_reported_even_after_its_dialog_was_closed(
    site: Site, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_fail = threading.Event()

    async def fail() -> None:
        await asyncio.to_thread(may_fail.wait, 150)
        raise StorageError("the disk is full")

    monkeypatch.setattr(site._console._backend._server, "take_snapshot", fail)
    browser.open(site.url)
    browser.wait_for("document.querySelector('[data-id^=snapshot]').click() ?? true")
    browser.run("$('ask-yes').click(); $('ask-no').click()")
    may_fail.set()

    assert "Take a snapshot on b? The disk is full." in browser.wait_for("$('outcome').innerText")
    browser.console_messages()  # of the failed request


def test_unprivileged_user_sees_permission_notices_instead_of_an_empty_cluster(
    site: Site, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = site._console._backend
    statuses = source.fetch_statuses

    async def public(details: StatusDetailsRequest) -> tuple[str, StatusByMember]:
        _, answers = await statuses(details)
        seen = {name: answer for name, answer in answers.items() if is_status_of_reachable_member(answer)}
        return "", {name: {field: answer[field] for field in PUBLIC_STATUS_FIELDS} for name, answer in seen.items()}

    async def refuse(questions: Sequence[QuerySpec], _earlier: object) -> ReadResults:
        return [[] if query == LIST else PermissionDeniedError("eve may not") for _, query, *_ in questions], None

    monkeypatch.setattr(source, "fetch_statuses", public)
    monkeypatch.setattr(source, "read", refuse)
    browser.open(site.url)
    browser.wait_for("document.body.innerText.includes('There are none that you may see.')")
    browser.wait_for("document.getElementById('state').innerText.includes('Only users who may administer')")
    assert browser.text.count("You may not see this.") == 2
    assert not any(each in browser.text for each in ("All members are healthy", "There are no resources yet"))
    browser.console_messages()  # of sessions, which it may not list


class Tally(StateMachine, name="test.console.tally"):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1


ODD_VALUES = [math.nan, -math.inf, 2**64, 10**5000, b"\xff", "\0\u202e", {1: 2}, {"__proto__": None}, [], "x" * 70_000]
TEXT_BY_TYPE = {
    "copycat.map": ("10 entries", "too large to show"),
    "copycat.set": ("2 members", "__proto__"),
    "copycat.value": ("", "No value is set."),
    "copycat.lock": ("Free", "It is free."),
    "copycat.election": ("No leader", "There is no leader."),
    "copycat.topic": ("0 listen", "0 listeners"),
    "copycat.semaphore": ("Free", "It is free."),
    "copycat.read_write_lock": ("Free", "It is free."),
    "copycat.counter": ("9,223,372,036,854,775,807", "9,223,372,036,854,775,807"),
    "copycat.queue": ("10 items wait", "too large to show"),
    "copycat.etcd": ("", "It is empty."),
    "copycat.locks": ("1 holds", MARKUP),
    "copycat.cache": ("1 entry", "1 entry uses"),
    Tally.type_name: ("", "This is a custom state machine."),
}
"""For each type, its summary in the list of resources, and a part of its page."""


@asynccontextmanager
async def every_type() -> AsyncIterator[CopycatReplica]:
    """A member with one resource of each type, whose path is the name of the type."""
    async with CopycatReplica("a", "a=127.0.0.1:1", transport=LocalTransport(), thread=False, resources=[Tally]) as cc:
        handles: dict[str, Any] = {name: await cc.create(name, each.handle) for name, each in ADAPTERS.items()}
        await cc.create(Tally.type_name, Tally)
        for number, value in enumerate(ODD_VALUES):
            await handles["copycat.map"].put((number, b"\xff"), value)
            await handles["copycat.queue"].put(value)
        for member in ("", "__proto__"):
            await handles["copycat.set"].add(member)
        await handles["copycat.counter"].add(2**63 - 1)
        await handles["copycat.cache"].put("/", "hello")
        await handles["copycat.locks"].lock(MARKUP)
        yield cc


@pytest.fixture(scope="module")
def site_with_every_type() -> Iterator[Site]:
    yield from serve(every_type())


def test_page_lists_and_opens_every_built_in_type_and_an_unknown_type(
    site_with_every_type: Site, browser: Browser
) -> None:
    assert TEXT_BY_TYPE.keys() == {*ADAPTERS, Tally.type_name}
    browser.look(width=1280)
    browser.open(site_with_every_type.url)
    browser.wait_for(READY)
    rows = browser.run(
        "return [...$('resource-list').children].map(row => [row.dataset.id, row.querySelector('small').textContent])"
    )
    assert dict(rows) == {name: summary for name, (summary, _) in TEXT_BY_TYPE.items()}

    for name, (_, text) in TEXT_BY_TYPE.items():
        browser.run("document.querySelector(`[data-id='${arguments[0]}']`).click()", name)
        browser.wait_for("$('resource-title').firstChild.data === arguments[0]", name)
        assert text in browser.run("return $('resource').innerText"), name
        has_search = browser.run("return !$('key').hidden")
        assert has_search == (name in ("copycat.map", "copycat.set", "copycat.etcd")), name
    assert browser.run("return $('script-error').innerText") == ""


def test_page_lists_a_built_in_type_that_the_script_does_not_know(
    site_with_every_type: Site, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(ADAPTERS["copycat.cache"]), "name", "novelty")
    browser.open(site_with_every_type.url)
    browser.wait_for(READY)

    assert "Novelty" in browser.run("return $('resource-list').innerText")
    assert browser.run("return $('script-error').innerText") == ""


@pytest.mark.parametrize("broken", ["renderResourceList", "incidentMarkers"])
def test_page_shows_a_script_error_and_does_not_blame_the_member(
    site_with_every_type: Site, browser: Browser, broken: str
) -> None:
    browser.open(site_with_every_type.url)
    browser.wait_for(READY)
    browser.run(f"{broken} = () => {{ throw new TypeError('on purpose'); }}; refreshAll()")

    browser.wait_for("$('script-error').innerText.includes('TypeError: on purpose')")
    assert "cannot be reached" not in browser.text
    assert any("on purpose" in each for each in browser.console_messages())
    browser.open("about:blank")  # stops the errors
    browser.console_messages()
