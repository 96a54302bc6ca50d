"""The console during incidents, in a browser and against three `copycat server` processes.

The tests share the servers and the browser. Each one starts the members that an earlier one has killed, and uses paths
of its own. With SCREENSHOTS=DIRECTORY in the environment, they also save what the page looks like.
"""

import asyncio
import json
import os
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from tools.site.browser import MISSING, Browser

from copycat import blocking
from copycat.periodic import JobRecord
from copycat.testing.processes import free_ports
from copycat.util.address import Address
from copycat.web.serving import HttpServer
from tests.support.command_line import finish, first_line, start
from tests.support.process_cluster import ProcessCluster
from tests.web.support import console_of

pytestmark = [
    pytest.mark.long,
    pytest.mark.process,
    pytest.mark.posix,
    pytest.mark.skipif(bool(MISSING), reason=f"needs {' and '.join(MISSING)}"),
]

SCREENSHOTS = os.environ.get("SCREENSHOTS")
PHONE, DESKTOP = 375, 1280
LONG_NAME = "billing_" * 8
PANELS_WITH_DATA = ("#jobs", "#resources .browse > :first-child", "#resource", "#sessions")
CLUSTER_PANELS = ("#members", "[aria-labelledby=hour-title]", "[aria-labelledby=happened-title]", "#quotas")
ATTEMPTS = 10  # of an action that a busy host makes time out


class Servers(ProcessCluster):
    """Three servers, each with a console that may act."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, options=["--http-actions", "--election-timeout", "1500"])
        self.ports = dict(zip(self.members, free_ports(3), strict=True))
        self.clients = ExitStack()

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--http", f"127.0.0.1:{self.ports[name]}"]

    def url(self, name: str) -> str:
        return f"http://127.0.0.1:{self.ports[name]}/"

    def current_leader(self) -> str:
        return asyncio.run(self.leader())

    def client(self, name: str) -> Any:
        """A client that is closed after the test, and that no busy host can make expire."""
        return self.clients.enter_context(
            blocking.open(f"copycat://{self.addresses}", name=name, session_timeout=120, timeout=120)
        )

    def start_missing(self) -> None:
        self.start([name for name in self.members if name not in self.started])
        self.current_leader()


class Page:
    """The console in the browser."""

    def __init__(self, browser: Browser) -> None:
        self.browser = browser

    def open(self, url: str, width: int = DESKTOP) -> None:
        self.browser.look(width=width)
        self.browser.open(url)

    def refresh(self) -> None:
        """Make the page fetch everything now, as when the user returns to its tab."""
        self.browser.run("document.dispatchEvent(new Event('visibilitychange'))")

    def text(self, selector: str) -> str:
        return str(self.browser.run("return document.querySelector(arguments[0]).innerText", selector))

    def wait_for(self, selector: str, pattern: str) -> str:
        """Wait until the element's text matches, and return that text."""
        script = "(text => new RegExp(arguments[1]).test(text) && text)(document.querySelector(arguments[0]).innerText)"
        try:
            return str(self.browser.wait_for(script, selector, pattern))
        except AssertionError as error:
            raise AssertionError(f"{selector} does not match {pattern!r}:\n{self.browser.text}") from error

    def click(self, selector: str, label: str = "") -> None:
        """Wait for an enabled element whose text or label begins with `label`, and click it."""
        self.browser.wait_for(
            """[...document.querySelectorAll(arguments[0])].find(each => !each.disabled
                && (each.ariaLabel ?? each.innerText).startsWith(arguments[1]) && !each.click())""",
            selector,
            label,
        )

    def type(self, selector: str, text: str) -> None:
        self.browser.wait_for(
            """(box => box.offsetWidth && Object.assign(box, { value: arguments[1] }).dispatchEvent(new Event("input")))
                (document.querySelector(arguments[0]))""",
            selector,
            text,
        )

    def confirm(self, expected: str) -> None:
        """Confirm the dialog until its error matches `expected`, or, if that is empty, until it closes."""
        for _ in range(ATTEMPTS):
            self.click("#ask-yes")
            (error,) = self.browser.wait_for(
                "(!$('ask').open || $('ask-error').innerText) && [$('ask-error').innerText]"
            )
            assert error or not expected, "the dialog has closed as a success"
            if re.search(expected, error) if expected else not error:
                return
        raise AssertionError(f"expected {expected or 'success'!r}, but got {error!r}")

    def check_widths(self, name: str) -> None:
        """Check that nothing widens the page, on a phone and on a desktop."""
        for width in (PHONE, DESKTOP):
            self.browser.look(width=width)
            assert self.browser.run("return document.documentElement.scrollWidth") <= width
            overflowing = (
                "[...document.querySelectorAll('section, dialog')].filter(each => each.scrollWidth > each.clientWidth)"
            )
            assert self.browser.run(f"return {overflowing}.map(each => each.id)") == []
            if SCREENSHOTS:
                is_whole = not self.browser.run("return $('ask').open")
                Path(SCREENSHOTS, f"{name}-{width}.png").write_bytes(self.browser.picture(whole=is_whole))


@pytest.fixture(scope="module")
def shared_servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    servers = Servers(tmp_path_factory.mktemp("console"))
    try:
        yield servers
    finally:
        servers.kill()


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with Browser() as browser:
        yield browser


@pytest.fixture
def servers(shared_servers: Servers) -> Iterator[Servers]:
    shared_servers.start_missing()
    with shared_servers.clients:
        yield shared_servers
        shared_servers.start_missing()  # clients close faster with a leader


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    yield Page(browser)
    errors = browser.run("return document.getElementById('script-error')?.innerText")
    browser.open("about:blank")
    assert not errors


@contextmanager
def console_command(servers: Servers) -> Iterator[tuple[Any, str]]:
    """The process of `copycat console`, and its address."""
    process = start("console", "--members", servers.addresses, "--port", "0", "--actions", "--json")
    try:
        yield process, json.loads(first_line(process))["url"]
    finally:
        finish(process)


@contextmanager
def console_url(servers: Servers, kind: str, member: str) -> Iterator[str]:
    if kind == "member":
        yield servers.url(member)
    else:
        with console_command(servers) as (_, url):
            yield url


both_consoles = pytest.mark.parametrize("kind", ["member", pytest.param("command", marks=pytest.mark.nightly)])


def add_failed_job(client: Any, path: str, error: str = "ValueError: no such customer") -> None:
    client.create(path, blocking.DistributedLeaderElection)
    client.create(f"{path}/last-run", blocking.DistributedAtomicValue[JobRecord]).set(
        JobRecord(
            next_run=datetime(2999, 1, 1, tzinfo=UTC),
            schedule="every 60.0 s",
            last_error=error,
            last_error_at=datetime.now(UTC),
        )
    )


def set_aside(queue: Any, item: str, why: str = "no such address") -> None:
    queue.put(item)
    with suppress(ValueError), queue.take(attempts=1):
        raise ValueError(why)


# -- actions -----------------------------------------------------------------------------------------------------------


@pytest.mark.nightly
@both_consoles
def test_release_is_refused_once_the_holder_has_taken_another_lock(servers: Servers, page: Page, kind: str) -> None:
    client = servers.client("billing")
    first, second, third = (
        client.create(f"{kind}/{path}", blocking.DistributedLock) for path in ("invoices", "payments", "reports")
    )
    token = first.lock()
    third.lock()
    with console_url(servers, kind, "a") as url:
        page.open(f"{url}?open={kind}/invoices")
        page.click("#content button", "Release")
        page.wait_for("#ask", f"Release {kind}/invoices, token {token}, from billing[^]*also holds {kind}/reports")

        first.unlock()
        token = second.lock()
        page.confirm(f"'{kind}/invoices' is not held; nothing was released")
        page.click("#ask-no")

        page.open(f"{url}?open={kind}/payments")
        assert f"token {token}" in page.wait_for("#content", "billing holds it")
        assert client.create("written", blocking.DistributedCounter).add(1)  # its session is still served
        page.click("#content button", "Release")
        page.confirm("")
        page.wait_for("#outcome", "The session of billing is ended")


def test_release_accepts_a_token_that_javascript_would_round(
    page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A cluster that was restored from a backup below level 35 has tokens of this size.
    monkeypatch.setattr("copycat.raft.machine.interface.TOKENS_PER_INDEX", (1 << 56) + 1)
    with blocking.open(tmp_path / "data", name="packer", session_timeout=120) as client:
        token = client.create("parcels", blocking.DistributedLocks[int]).lock(7)
        assert token > 1 << 53
        server = HttpServer(console_of(client, actions=True), Address("127.0.0.1", 0))
        server.start()
        try:
            page.open(f"http://{server.address}/?open=parcels")
            page.wait_for("#content", str(token))
            page.click("#content button", "Release")
            page.confirm("")
            page.wait_for("#outcome", "The session of packer is ended")
        finally:
            asyncio.run(server.stop())


def test_release_of_one_key_names_the_other_keys_that_the_session_loses(servers: Servers, page: Page) -> None:
    client = servers.client("packer")
    for path, keys in (("parcels", 3), ("shelves", 2)):
        table = client.create(path, blocking.DistributedLocks[int])
        for key in range(keys):
            table.lock(key)
    page.open(f"{servers.url('a')}?open=parcels")

    page.click("#content button", "Release")
    page.wait_for("#ask", "It also holds 2 more of parcels, 2 of shelves[.]")


def test_ending_a_session_is_refused_until_the_dialog_has_named_all_that_it_holds(servers: Servers, page: Page) -> None:
    worker, leaver = servers.client("worker"), servers.client("leaver")
    page.open(servers.url("a"))
    page.click("#sessions button", "End…: worker")
    page.wait_for("#ask", "It holds no lock")
    worker.create("taken-meanwhile", blocking.DistributedLock).lock()

    page.confirm("now also holds 'taken-meanwhile'; it was not ended")
    page.wait_for("#ask-text", "It holds taken-meanwhile")
    page.confirm("")

    page.click("#sessions button", "End…: leaver")
    page.wait_for("#ask", "It holds no lock")
    leaver.close()
    page.confirm("has already ended")


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["kill", "pause"])
@both_consoles
def test_transfer_to_a_lost_member_reports_its_failure(servers: Servers, page: Page, kind: str, fault: str) -> None:
    leader = servers.current_leader()
    with console_url(servers, kind, leader) as url:
        page.open(url)
        page.click("#members button", "Let it lead")
        heir = page.wait_for("#ask-title", "Let . lead")[4]
        if fault == "pause":
            os.kill(servers.process_id(heir), signal.SIGSTOP)
        else:
            servers.kill([heir])
        try:
            if heir != leader:  # a busy host may have replaced the leader, whose own console is then gone
                page.confirm(f"transfer {heir}: not done within 5 s: . still leads: {heir} does not answer")
        finally:
            if fault == "pause":
                servers.kill([heir])
        servers.start_missing()
        if heir != leader:
            page.confirm("")
            page.wait_for("#outcome", f"{heir} has become the leader")


# -- old data ----------------------------------------------------------------------------------------------------------


@pytest.mark.nightly
@both_consoles
def test_every_panel_shows_the_age_of_its_data_without_a_majority(servers: Servers, page: Page, kind: str) -> None:
    client = servers.client("exited")
    add_failed_job(client, "nightly-report")
    client.access.set_quota(path=LONG_NAME, entries=1_000)
    client.create(f"{kind}/stuck", blocking.DistributedLock).lock()
    with console_url(servers, kind, "a") as url:
        page.open(f"{servers.url('a')}?open={kind}/stuck")
        page.wait_for("#content", "exited holds it")  # so a has applied it
        page.open(f"{url}?open={kind}/stuck")
        page.wait_for("#content", "exited holds it")
        page.wait_for("#quotas", "of 1,000")
        servers.kill(["b", "c"])

        page.wait_for("#state", "Nothing can be written")
        page.refresh()
        for panel in PANELS_WITH_DATA:
            page.wait_for(panel, r"Old data, read from a alone: changes of the last \d+ (s|min) may be missing")
        page.wait_for("#content", "exited held it")
        page.wait_for("#seen", "old data$")
        assert not re.search(r"\d writes per second", page.text("#charts"))
        assert "Up to date" not in page.text("#members")
        page.browser.wait_for("$('quotas').hidden")  # only a leader counts the usage
        page.check_widths("no-majority")
        page.click("#content button", "Release")
        page.wait_for("#ask", "This is old data")
        page.confirm("The session was not ended")
        page.click("#ask-no")

        servers.start_missing()
        page.refresh()
        page.browser.wait_for("!document.body.innerText.includes('Old data')")


@pytest.mark.nightly
@both_consoles
def test_member_that_restarts_alone_says_that_it_shows_only_its_snapshot(
    servers: Servers, page: Page, kind: str
) -> None:
    page.open(servers.url("a"))
    page.click("#members button", "Snapshot")
    page.confirm("")
    servers.client("writer").create(f"{kind}/newer", blocking.DistributedMap).put("ann", 41)
    servers.clients.close()
    servers.kill()
    servers.start(["a"])
    asyncio.run(servers.wait_until(lambda: answers(servers, "a"), "a to start"))

    with console_url(servers, kind, "a") as url:
        page.open(f"{url}?open={kind}/newer")
        snapshot = r"shows only its newest snapshot, of \d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC"
        page.wait_for("#resource", f"unknown whether this exists.*{snapshot}")
        for panel in ("#resources .browse > :first-child", "#sessions"):
            page.wait_for(panel, f"Old data.*{snapshot}")
        page.wait_for("#members", "Unknown")
        page.type("#path", f"{kind}/newer")
        page.wait_for("#resource-list", "The old data has nothing to show")
        assert "Up to date" not in page.browser.text


async def answers(servers: Servers, name: str) -> bool | None:
    return "role" in (await servers.query_statuses())[name] or None


@pytest.mark.nightly
def test_page_of_a_dead_member_shows_the_age_of_every_panel_and_the_runbook(servers: Servers, page: Page) -> None:
    client = servers.client("reporter")
    add_failed_job(client, "nightly-report")
    client.access.set_quota(path=LONG_NAME, entries=1_000)
    page.open(f"{servers.url('c')}?open=nightly-report")
    for panel in ("#content", "#job-list", "#session-list", "#resource-list", "#quota-list"):
        page.wait_for(panel, ".")
    page.wait_for("#content", "There is no leader")
    page.click("#members button", "Snapshot")
    page.confirm("")
    page.wait_for("#outcome", "c has taken a snapshot")
    page.click("#members button", "Snapshot")
    servers.kill(["c"])

    page.confirm("cannot be reached. It is unknown whether the action was performed")
    assert page.text("#outcome") == ""
    page.click("#ask-no")
    for panel in (*PANELS_WITH_DATA, *CLUSTER_PANELS):
        page.wait_for(panel, r"Old data, loaded [\d.]+ (s|min) ago")
    assert page.browser.run("return document.title") == "Member c does not answer · Copycat"
    page.check_widths("dead-member")
    page.click("#state a")
    page.wait_for("#runbook", "kill -CONT")
    page.browser.run("return showRunbook('member-replaced')")
    script = "return [...document.querySelectorAll('#runbook code, #runbook pre')].map((each) => each.textContent)"
    commands = "\n".join(page.browser.run(script))
    assert "copycat " in commands
    assert not re.search(r"copycat .*\b[abc]\b", commands), "a command names a member that may be healthy"


@pytest.mark.nightly
def test_page_of_a_paused_member_shows_the_age_of_every_panel(servers: Servers, page: Page) -> None:
    add_failed_job(servers.client("reporter"), "nightly-report")
    page.open(f"{servers.url('c')}?open=nightly-report")
    for panel in ("#content", "#job-list", "#session-list", "#resource-list", "#member-list"):
        page.wait_for(panel, ".")
    os.kill(servers.process_id("c"), signal.SIGSTOP)
    try:
        for panel in (*PANELS_WITH_DATA, "#members"):
            page.wait_for(panel, "Old data, loaded")
        page.wait_for("#state", "Member c does not answer[^]*has not responded")
    finally:
        servers.kill(["c"])


@pytest.mark.nightly
def test_dead_console_command_is_not_called_a_member(servers: Servers, page: Page) -> None:
    with console_command(servers) as (process, url):
        page.open(url)
        page.wait_for("#members", "Leader")
        process.kill()

        assert "member" not in page.wait_for("#state", "The console's server does not answer").lower()
        page.wait_for("#members", "Old data, loaded")


# -- lists -------------------------------------------------------------------------------------------------------------


def test_search_finds_keys_that_are_not_text_and_keeps_its_box(servers: Servers, page: Page) -> None:
    orders = servers.client("shop").create("orders", blocking.DistributedMap)
    uuid = UUID(int=7)
    keys = {
        "4217": 4217,
        '{"$tuple": ["eu", 7]}': ("eu", 7),
        f'{{"$uuid": "{uuid}"}}': uuid,
        '{"$bytes": "/w=="}': b"\xff",
    }
    for number, key in enumerate(keys.values()):
        orders.put(key, f"order {number}")
    page.open(f"{servers.url('a')}?open=orders")
    page.wait_for("#content", "order 3")

    for number, text in enumerate(keys):
        page.type("#resource input", text)
        page.wait_for("#content", f'^Key\\s+Value\\s+{re.escape(text)}\\s+"order {number}"\\s+1 in all$')
    page.type("#path", "orders")
    page.click("#resource-list button", "orders")
    assert page.browser.run("return [$('key').value, keyPaging.after]") == [text, ""]
    page.type("#resource input", "x" * 5_000)
    page.wait_for("#content", "4096|4,096")
    page.type("#resource input", "")
    page.wait_for("#content", "4 in all")


def test_long_lists_show_their_totals_and_can_be_paged(servers: Servers, page: Page) -> None:
    client = servers.client("mailer")
    mail = client.create("many/mail", blocking.DistributedQueue[str])
    for number in range(60):
        set_aside(mail, f"letter {number}")
    for number in range(30):
        client.create(f"many/number-{number:02}", blocking.DistributedCounter)
    last_id = [*mail.dead()][-1].id
    page.open(f"{servers.url('a')}?open=many/mail")

    for shown in ("1 to 25 of 60", "26 to 50 of 60"):
        page.wait_for("#content", f"60 items are set aside[^]*{shown}")
        page.click("#content button", "Next")
    page.wait_for("#content", f'{last_id}\\s+"letter 59"[^]*51 to 60 of 60')
    page.click("#content a")
    page.wait_for("#runbook", "--revive")
    page.click("#runbook-close")

    page.type("#path", "many/")
    page.wait_for("#resources", "0 items wait, 60 set aside[^]*1 to 25 of 31")
    page.click("#resource-pager button", "Next")
    page.wait_for("#resources", "many/number-29[^]*26 to 31 of 31")
    for panel in ("#members", "#sessions", "#incident-list"):
        page.wait_for(panel, r"\d+ in all|1 to 25 of \d+")


@pytest.mark.nightly
def test_holders_waiters_jobs_and_sessions_can_be_paged(servers: Servers, page: Page) -> None:
    clients = [servers.client(f"pager-{number:02}") for number in range(26)]
    table = clients[0].create("paged/orders", blocking.DistributedLocks[int])
    for number in range(101):
        table.lock(number)
    for number in range(26):
        add_failed_job(clients[0], f"paged/job-{number:02}")
    page.open(f"{servers.url('a')}?open=paged/orders")

    for shown in ("1 to 25", "26 to 50", "51 to 75"):
        page.wait_for("#content", f"{shown} of 101")
        page.click("#content button", "Next")
    page.wait_for("#content", "76 to 100 of 101[^]*only the beginning")
    page.type("#name", "pager-")
    page.wait_for("#sessions", "1 to 25 of 26[^]*may hold more")
    page.click("#sessions button", "Next")
    page.wait_for("#sessions", "pager-25[^]*26 to 26 of 26")
    page.click("#jobs button", "Next")
    page.wait_for("#jobs", r"paged/job-25[^]*26 to \d+ of \d+")


# -- the page ----------------------------------------------------------------------------------------------------------


@pytest.mark.nightly
def test_long_names_and_values_fit_and_say_how_to_read_the_rest(servers: Servers, page: Page) -> None:
    client = servers.client(LONG_NAME)
    token = client.create(f"{LONG_NAME}/lock", blocking.DistributedLock).lock()
    client.create(f"{LONG_NAME}/the map", blocking.DistributedMap).put(LONG_NAME * 3, "x" * 3_000)
    queue = client.create(f"{LONG_NAME}/queue", blocking.DistributedQueue[str])
    set_aside(queue, "x" * 400, "y" * 200)
    for _ in range(2):
        queue.put("x" * 400)
    add_failed_job(client, f"{LONG_NAME}/job", "z" * 400)

    with queue.take():
        page.open(f"{servers.url('a')}?open={LONG_NAME}/queue#resources")
        page.wait_for("#content", "Taken: 1[^]*Waiting: 1[^]*Set aside: 1")
        page.browser.wait_for("scrollY > 0 && Math.abs($('resource').getBoundingClientRect().top) < innerHeight / 2")
        page.wait_for("#jobs", "zzz")
        page.check_widths("queue")
        heights = """[...document.querySelectorAll('#content td[data-name=Tried]')].map(cell => {
            const range = new Range(); range.selectNodeContents(cell); return range.getClientRects().length; })"""
        assert max(page.browser.run(f"return {heights}")) == 1, "a short cell is broken into several lines"

    page.click("#resource-list button", f"{LONG_NAME}/the map")
    page.wait_for("#content", f"To read them whole: copycat get '{LONG_NAME}/the map' KEY")
    page.check_widths("map")
    page.click("#resource-list button", f"{LONG_NAME}/lock")
    shown = re.search(r"token (\S+)", page.wait_for("#content", "holds it"))[1]
    assert shown == str(token)
    page.click("#content button", "Release")
    page.wait_for("#ask", "holds no other")
    page.check_widths("release")


def test_refresh_keeps_the_focus_the_selection_and_scroll_positions(servers: Servers, page: Page) -> None:
    client = servers.client("reporter")
    add_failed_job(client, "a-long-error", "line\n" * 50)
    page.open(servers.url("a"))
    page.wait_for("#jobs", "a-long-error")
    page.browser.wait_for("window.button = document.querySelector('#sessions button[aria-label$=reporter]')")
    page.browser.run("""
        window.error = document.querySelector('#jobs tr[data-id=a-long-error] code');
        error.scrollTop = 40;
        button.focus();
        getSelection().setBaseAndExtent(error.firstChild, 0, error.firstChild, 4);
    """)

    add_failed_job(client, "a-job-before-it")
    servers.client("newcomer")
    page.refresh()
    page.wait_for("#jobs", "a-job-before-it")
    page.wait_for("#sessions", "newcomer")

    kept = "[error.isConnected, error.scrollTop, getSelection().toString(), document.activeElement === button]"
    assert page.browser.run(f"return {kept}") == [True, 40, "line", True]
