"""`copycat server` as a process: starts, answers, stops, and says what is wrong."""

import json
import signal
import socket
import subprocess
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from copycat import blocking
from copycat.access import Right
from copycat.cli.command import NO_ANSWER, add_flags, resolve
from copycat.cli.server import RANGES, SETTINGS, option, server_of
from copycat.io.storage.metadata import Metadata
from copycat.io.storage.storage import Storage
from copycat.raft.server.disk import HALTED_STATUS
from copycat.testing.processes import free_ports
from copycat.util.options import Range
from tests import forked
from tests.certificates import Certificates
from tests.cli.support import COPYCAT, complaints, copycat, finish, first_line, one_member, start, wait_until
from tests.cli.test_administration import serial_of

pytestmark = pytest.mark.process

Process = "subprocess.Popen[str]"


@pytest.fixture
def member() -> str:
    return one_member()


@pytest.fixture
def server(tmp_path: Path, member: str) -> Iterator["subprocess.Popen[str]"]:
    """A cluster of one that is open."""
    process = start("server", "--id", "a", "--members", member, "--data", str(tmp_path / "a"))
    try:
        assert first_line(process).startswith(f"a serves {member.removeprefix('a=')} in cluster ")
        yield process
    finally:
        finish(process)


@pytest.mark.long
def test_a_server_answers_status(server: "subprocess.Popen[str]", member: str) -> None:
    done = copycat("status", member.removeprefix("a="), "--json")

    cluster = json.loads(done.stdout)
    assert done.returncode == 0
    assert (cluster["leader"], cluster["why_no_leader"]) == ("a", None)
    assert list(cluster["members"]) == ["a"]
    assert cluster["members"]["a"]["role"] == "leader"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_closes_it_with_exit_status_0(server: "subprocess.Popen[str]", number: signal.Signals) -> None:
    server.send_signal(number)
    _, errors = server.communicate()

    assert (server.returncode, complaints(errors)) == (0, "")


def test_a_second_process_on_its_directory_is_told_who_has_it(server: "subprocess.Popen[str]", tmp_path: Path) -> None:
    done = copycat("server", "--id", "a", "--members", one_member(), "--data", str(tmp_path / "a"))

    assert done.returncode == 1
    assert f"in use by pid {server.pid}" in done.stderr
    assert "Traceback" not in done.stderr


def test_a_directory_of_another_member_is_refused(tmp_path: Path, member: str) -> None:
    first = start("server", "--id", "a", "--members", member, "--data", str(tmp_path))
    try:
        assert first_line(first)
    finally:
        finish(first)

    done = copycat("server", "--id", "b", "--members", member.replace("a=", "b="), "--data", str(tmp_path))

    assert done.returncode == HALTED_STATUS
    assert "belongs to member 'a', not to 'b'" in done.stderr


def test_a_port_in_use_is_told(tmp_path: Path, member: str) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", int(member.rpartition(":")[2])))
        other.listen()
        done = copycat("server", "--id", "a", "--members", member, "--data", str(tmp_path))

    assert done.returncode == 1
    assert f"cannot listen on {member.removeprefix('a=')}: it is in use" in done.stderr
    assert "Traceback" not in done.stderr


def test_listening_beyond_this_host_has_to_be_meant(tmp_path: Path, member: str) -> None:
    data = tmp_path / "data"
    address = f"127.1:{member.rpartition(':')[2]}"  # counts as a name, so that this cannot reach beyond if it fails
    done = copycat("server", "--id", "a", "--members", member, "--data", str(data), "--listen", address)

    assert done.returncode == 1
    assert f"refusing to listen on {address} without TLS" in done.stderr
    assert "give --tls a file that `copycat certificates` makes" in done.stderr
    assert "say --insecure if the network is trusted" in done.stderr
    assert not data.exists() or not list(data.iterdir())  # it can still become another member's


def test_the_line_is_a_status_for_programs(member: str) -> None:
    process = start("server", "--id", "a", "--members", member, "--memory", "--json")
    try:
        status = json.loads(first_line(process))
    finally:
        finish(process)

    assert (status["id"], status["role"], status["leader"]) == ("a", "leader", "a")


def test_settings_may_come_from_the_environment_and_a_file(tmp_path: Path, member: str) -> None:
    (tmp_path / "copycat.toml").write_text(f'[server]\nid = "a"\nmembers = "{member}"\nmemory = false\n')
    process = start("server", "--config", str(tmp_path / "copycat.toml"), COPYCAT_DATA=str(tmp_path / "data"))
    try:
        assert first_line(process).startswith("a serves")
        assert (tmp_path / "data").is_dir()
    finally:
        finish(process)


def test_without_a_majority_it_waits_and_says_why_until_it_is_stopped(tmp_path: Path) -> None:
    first, second = one_member(), one_member("b")
    process = start("server", "--id", "a", "--members", f"{first},{second}", "--data", str(tmp_path))
    try:
        assert process.stderr is not None
        warning = process.stderr.readline()
        assert "no leader: the cluster has not formed" in warning
        assert "b: connection refused" in warning
        done = copycat("status", first)
        assert done.returncode == 1
        assert "no leader: the cluster has not formed: all 2 members must be heard once" in done.stdout
        assert "unreachable" in done.stdout
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 0
    finally:
        finish(process)


def test_a_server_bound_to_its_parent_ends_with_it(tmp_path: Path, member: str) -> None:
    process = forked.Popen(
        [*COPYCAT, "server", "--until-eof", "--id", "a", "--members", member, "--data", str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert first_line(process)
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait() == 0
    finally:
        if process.poll() is None:
            process.kill()
        for pipe in (process.stdout, process.stderr):
            if pipe is not None:
                pipe.close()
        process.wait()


class Oven:
    """An oven.

    Args:
        warm_up_ms: Time until it is hot, or until the `door_opens`; longer: more
            bread. Not much more.
        is_clean: Whether it was cleaned, as `door_opens`.
    """

    def __init__(self, *, warm_up_ms: int = 500, is_clean: bool = False) -> None: ...


def test_the_flag_of_an_option_has_its_default_its_range_and_the_first_sentence_about_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(RANGES, "warm_up_ms", Range(100, 2000, "ms"))
    warm_up = option(Oven, "warm_up_ms")
    assert (warm_up.name, warm_up.default, warm_up.metavar, warm_up.parse("2s")) == ("warm-up", 500, "MS", 2000)
    with pytest.raises(ValueError, match="'99' is not a whole number of ms from 100 to 2000"):
        warm_up.parse("99")
    assert warm_up.help == "time until it is hot, or until the --door-opens (default: 500 ms); longer: more bread"

    usual = option(Oven, "warm_up_ms", usual="a minute")
    assert usual.default is None
    assert usual.help.endswith("(default: a minute); longer: more bread")

    clean = option(Oven, "is_clean")
    assert (clean.is_switch, clean.default, clean.help) == (True, False, "whether it was cleaned, as --door-opens")


def options_of(*flags: str) -> Namespace:
    parser = ArgumentParser()
    add_flags(parser, SETTINGS)
    options = parser.parse_args(flags)
    resolve(SETTINGS, options, command="server", prefix="COPYCAT_", environment={})
    return options


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ((), (128 << 20, 600_000)),
        (("--free-space-min", "0", "--check-interval", "0"), (0, 0)),
        (("--free-space-min", "5", "--check-interval", "60"), (5 << 20, 60_000)),
    ],
)
def test_how_much_room_is_kept_and_how_often_states_are_compared_may_be_set(
    flags: tuple[str, ...], expected: tuple[int, int], member: str, tmp_path: Path
) -> None:
    server = server_of(options_of("--id", "a", "--members", member, "--data", str(tmp_path), *flags))

    assert (server.storage.free_space_min, server._check_ms) == expected


def test_a_member_that_is_to_have_no_vote_without_joining_is_told(
    member: str, caplog: pytest.LogCaptureFixture
) -> None:
    for flags, lines in ((("--no-vote",), 1), (("--no-vote", "--join"), 0)):
        caplog.clear()
        server_of(options_of("--id", "a", "--members", f"{member},{one_member('b')}", "--memory", *flags))
        assert [line.startswith("--no-vote changes nothing") for line in caplog.messages] == [True] * lines


def test_health_and_metrics_are_answered_where_http_says(tmp_path: Path, member: str) -> None:
    address = one_member().removeprefix("a=")
    process = start(
        *("server", "--id", "a", "--members", member, "--data", str(tmp_path / "a"), "--http", address),
        *("--log-level", "info", "--log-format", "json"),
    )

    def read(path: str) -> str:
        with urlopen(f"http://{address}/{path}", timeout=150) as response:
            return str(response.read().decode())

    try:
        announced = json.loads(first_line(process))
        assert (announced["event"], announced["message"].partition(" 127")[0]) == ("serving", "a serves")
        assert read("livez").startswith("live")
        assert read("readyz") == "ready: a leads\n"
        assert 'copycat_role{role="leader"} 1\n' in read("metrics")
    finally:
        process.send_signal(signal.SIGTERM)
        _, log = process.communicate()
    lines = [json.loads(line) for line in log.splitlines()]
    assert {tuple(line) for line in lines} == {("time", "level", "event", "member", "message", "extra")}
    assert {line["member"] for line in lines} == {"a"}
    assert [line["message"] for line in lines if line["event"] == "started"] == ["a has started"]
    assert process.returncode == 0


@pytest.mark.long
def test_metrics_over_tls_are_for_those_who_have_the_right(tmp_path: Path, member: str) -> None:
    certificates, (port, plain) = Certificates(tmp_path), free_ports(2)
    files = {name: certificates.user(name) for name in ("admin", "boss", "prometheus", "orders", "stolen")}
    process = start(
        *("server", "--id", "a", "--members", member, "--memory", "--tls", str(certificates.member("a"))),
        *("--metrics", f"127.0.0.1:{port}", "--http", f"127.0.0.1:{plain}"),
    )

    def answer(name: str, path: str = "/metrics") -> tuple[int, str]:
        with closing(HTTPSConnection("127.0.0.1", port, context=certificates.context(files.get(name)))) as link:
            link.request("GET", path)
            response = link.getresponse()
            return response.status, response.read().decode()

    def readers() -> list[str]:
        return [name for name in (*files, "stranger") if answer(name)[0] == 200]

    try:
        assert first_line(process)
        with blocking.open(f"copycat://{member}", tls=files["admin"]) as cc:
            cc.create("mail", blocking.DistributedQueue).put("a letter")
            assert readers() == [*files]
            for name, right in {"boss": Right.ADMINISTER, "prometheus": Right.METRICS, "stolen": Right.METRICS}.items():
                cc.access.grant(name, "", right)
            cc.access.grant("orders", "", Right.READ | Right.WRITE | Right.BACKUP)
            cc.access.revoke_certificate("stolen", serial_of(files["stolen"]))
            for mode, allowed in {"off": 4, "watch": 4, "on": 3}.items():
                cc.access.set_mode(mode)
                assert readers() == [*files][:allowed], mode
                refused = [(each.caller, each.rights) for each in cc.access.log().refusals]
                assert refused == [("user/orders", Right.METRICS)] * (mode != "off")

        assert 'copycat_queue_items{path="mail"} 1\n' in answer("prometheus")[1]
        assert "user/orders has no right to metrics in the whole cluster" in answer("orders")[1]
        assert "of user/stolen is revoked" in answer("stolen")[1]
        assert answer("stranger")[1].startswith("not allowed: show a certificate of this cluster")
        assert [answer("stranger", path)[0] for path in ("/runbooks/no_spare", "/", "/readyz")] == [200, 404, 404]
        for headers, line in (({}, '{path="mail"} 1'), ({"x-forwarded-for": "10.0.0.9"}, '{path=""} 1')):
            with urlopen(Request(f"http://127.0.0.1:{plain}/metrics", headers=headers), timeout=150) as response:
                assert f"copycat_queue_items{line}\n" in response.read().decode(), "other hosts learn no path there"
    finally:
        process.send_signal(signal.SIGTERM)
        _, log = process.communicate()
    assert log.count("user/orders would have no right to metrics") == 1
    assert process.returncode == 0


def test_each_line_is_an_object_also_the_last_words_of_a_server_that_cannot_start(tmp_path: Path, member: str) -> None:
    wrong = (
        (("--data", str(tmp_path / "a"), "--http-actions"), 2, "--http-actions requires --http"),
        (("--data", str(tmp_path / "a"), "--metrics", "127.0.0.1:0"), 2, "--metrics requires --tls"),
        (("--data", "/dev/null/a"), 1, "/dev/null/a"),
    )
    for flags, status, reason in wrong:
        done = copycat("server", "--id", "a", "--members", member, *flags, "--log-format", "json")
        *_, last = [json.loads(line) for line in done.stderr.splitlines()]
        assert (done.returncode, last["event"], last["level"]) == (status, "ended", "CRITICAL")
        assert reason in last["message"]


def test_in_a_container_a_member_that_must_not_go_on_stays_for_a_while_and_says_why(
    tmp_path: Path, member: str
) -> None:
    keeper = Storage(tmp_path).open_metadata()
    keeper.load()
    keeper.save(Metadata(0, "", "other", b"?" * 16))
    http = one_member().removeprefix("a=")
    process = start("server", "--id", "a", "--members", member, "--data", str(tmp_path), "--http", http, "--stay", "50")
    try:
        wait_until(lambda: "belongs to member 'other'" in _answer(http, "readyz")[1])
        status, why = _answer(http, "readyz")
        assert status == 503
        assert _answer(http, "livez") == (200, "live: a restart would not help\n")
        assert "unreachable: " + why.removeprefix("not ready: ").strip() in copycat("status", member[2:]).stdout
        process.send_signal(signal.SIGTERM)
        assert process.wait(150) == HALTED_STATUS
    finally:
        finish(process)


def _answer(http: str, path: str) -> tuple[int, str]:
    """Status and text; 0 while nobody answers."""
    try:
        with urlopen(f"http://{http}/{path}", timeout=150) as response:
            return response.status, response.read().decode()
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError:  # an URLError is one
        return 0, ""


def test_acts_of_administration_are_logged_by_default(member: str) -> None:
    process = start("server", "--id", "a", "--members", member, "--memory")
    try:
        first_line(process)
        assert copycat("grant", "eve", "administer", "--members", member).returncode == NO_ANSWER  # without TLS
    finally:
        process.send_signal(signal.SIGTERM)
        _, log = process.communicate()
    assert "copycat.audit: a caller without a certificate (no certificate): grant eve" in log
