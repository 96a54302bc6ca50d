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
from urllib.request import urlopen

import pytest

from copycat import blocking
from copycat.access import Right
from copycat.cli.command import EXIT_UNAVAILABLE, add_flags, resolve_settings
from copycat.cli.server import OPTION_RANGES, SETTINGS, create_server, setting_from_option
from copycat.io.storage.metadata import Metadata
from copycat.io.storage.storage import Storage
from copycat.raft.server.storage.disk import HALTED_EXIT_STATUS
from copycat.testing.processes import free_ports
from copycat.util.options import Range
from tests.support import forked
from tests.support.certificates import Certificates, serial_of
from tests.support.command_line import COPYCAT, copycat, finish, first_line, one_member, start, without_load_warnings
from tests.support.waiting import block_until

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
def test_server_responds_to_the_status_command(server: "subprocess.Popen[str]", member: str) -> None:
    done = copycat("status", member.removeprefix("a="), "--json")

    cluster = json.loads(done.stdout)
    assert done.returncode == 0
    assert (cluster["leader"], cluster["why_no_leader"]) == ("a", None)
    assert list(cluster["members"]) == ["a"]
    assert cluster["members"]["a"]["role"] == "leader"


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_server_exits_with_status_0_on_a_shutdown_signal(
    server: "subprocess.Popen[str]", number: signal.Signals
) -> None:
    server.send_signal(number)
    _, errors = server.communicate()

    assert (server.returncode, without_load_warnings(errors)) == (0, "")


@pytest.mark.long
def test_second_server_on_a_directory_reports_the_pid_of_the_first(
    server: "subprocess.Popen[str]", tmp_path: Path
) -> None:
    done = copycat("server", "--id", "a", "--members", one_member(), "--data", str(tmp_path / "a"))

    assert done.returncode == 1
    assert f"in use by pid {server.pid}" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.long
def test_server_refuses_the_data_directory_of_another_member(tmp_path: Path, member: str) -> None:
    first = start("server", "--id", "a", "--members", member, "--data", str(tmp_path))
    try:
        assert first_line(first)
    finally:
        finish(first)

    done = copycat("server", "--id", "b", "--members", member.replace("a=", "b="), "--data", str(tmp_path))

    assert done.returncode == HALTED_EXIT_STATUS
    assert "belongs to member 'a', not to 'b'" in done.stderr


@pytest.mark.long
def test_server_reports_a_port_in_use(tmp_path: Path, member: str) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", int(member.rpartition(":")[2])))
        other.listen()
        done = copycat("server", "--id", "a", "--members", member, "--data", str(tmp_path))

    assert done.returncode == 1
    assert f"cannot listen on {member.removeprefix('a=')}: it is in use" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.long
def test_listening_beyond_loopback_requires_tls_or_the_insecure_flag(tmp_path: Path, member: str) -> None:
    data = tmp_path / "data"
    address = f"127.1:{member.rpartition(':')[2]}"  # counts as a name, so that this cannot reach beyond if it fails
    done = copycat("server", "--id", "a", "--members", member, "--data", str(data), "--listen", address)

    assert done.returncode == 1
    assert f"refusing to listen on {address} without TLS" in done.stderr
    assert "give --tls a file that `copycat certificates` makes" in done.stderr
    assert "pass --insecure if the network is trusted" in done.stderr
    assert not data.exists() or not list(data.iterdir())  # it can still become another member's


@pytest.mark.long
def test_json_flag_prints_the_startup_status_as_json(member: str) -> None:
    process = start("server", "--id", "a", "--members", member, "--memory", "--json")
    try:
        status = json.loads(first_line(process))
    finally:
        finish(process)

    assert (status["id"], status["role"], status["leader"]) == ("a", "leader", "a")


@pytest.mark.long
def test_server_reads_settings_from_the_environment_and_a_config_file(tmp_path: Path, member: str) -> None:
    (tmp_path / "copycat.toml").write_text(f'[server]\nid = "a"\nmembers = "{member}"\nmemory = false\n')
    process = start("server", "--config", str(tmp_path / "copycat.toml"), COPYCAT_DATA=str(tmp_path / "data"))
    try:
        assert first_line(process).startswith("a serves")
        assert (tmp_path / "data").is_dir()
    finally:
        finish(process)


@pytest.mark.long
def test_server_without_a_quorum_waits_and_logs_the_reason(tmp_path: Path) -> None:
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


@pytest.mark.long
def test_server_with_until_eof_exits_when_its_stdin_closes(tmp_path: Path, member: str) -> None:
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


@pytest.mark.slow
def test_flag_takes_its_default_range_and_help_from_the_option_class(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(OPTION_RANGES, "warm_up_ms", Range(100, 2000, "ms"))
    warm_up = setting_from_option(Oven, "warm_up_ms")
    assert (warm_up.name, warm_up.default, warm_up.metavar, warm_up.parse("2s")) == ("warm-up", 500, "MS", 2000)
    with pytest.raises(ValueError, match="'99' is not a whole number of ms from 100 to 2000"):
        warm_up.parse("99")
    assert warm_up.help == "time until it is hot, or until the --door-opens (default: 500 ms); longer: more bread"

    usual = setting_from_option(Oven, "warm_up_ms", default_text="a minute")
    assert usual.default is None
    assert usual.help.endswith("(default: a minute); longer: more bread")

    clean = setting_from_option(Oven, "is_clean")
    assert (clean.is_switch, clean.default, clean.help) == (True, False, "whether it was cleaned, as --door-opens")


def options_of(*flags: str) -> Namespace:
    parser = ArgumentParser()
    add_flags(parser, SETTINGS)
    options = parser.parse_args(flags)
    resolve_settings(SETTINGS, options, command="server", prefix="COPYCAT_", environment={})
    return options


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ((), (128 << 20, 600_000)),
        (("--free-space-min", "0", "--check-interval", "0"), (0, 0)),
        (("--free-space-min", "5", "--check-interval", "60"), (5 << 20, 60_000)),
    ],
)
def test_minimum_free_space_and_state_check_interval_are_configurable(
    flags: tuple[str, ...], expected: tuple[int, int], member: str, tmp_path: Path
) -> None:
    server = create_server(options_of("--id", "a", "--members", member, "--data", str(tmp_path), *flags))

    assert (server.storage.free_space_min, server._state_check_interval_ms) == expected


def test_no_vote_flag_without_join_logs_a_warning(member: str, caplog: pytest.LogCaptureFixture) -> None:
    for flags, lines in ((("--no-vote",), 1), (("--no-vote", "--join"), 0)):
        caplog.clear()
        create_server(options_of("--id", "a", "--members", f"{member},{one_member('b')}", "--memory", *flags))
        assert [line.startswith("--no-vote changes nothing") for line in caplog.messages] == [True] * lines


@pytest.mark.long
def test_health_and_metrics_are_served_at_the_http_address(tmp_path: Path, member: str) -> None:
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
def test_metrics_over_tls_require_the_metrics_permission(tmp_path: Path, member: str) -> None:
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
                cc.access.grant(name, "", right, prepare=True)
            cc.access.grant("orders", "", Right.READ | Right.WRITE | Right.BACKUP, prepare=True)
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
        with urlopen(f"http://127.0.0.1:{plain}/metrics", timeout=150) as response:
            assert 'copycat_queue_items{path=""} 1\n' in response.read().decode(), "paths need a certificate"
    finally:
        process.send_signal(signal.SIGTERM)
        _, log = process.communicate()
    assert log.count("user/orders would have no right to metrics") == 1
    assert process.returncode == 0


@pytest.mark.long
def test_startup_failure_is_logged_as_json_with_the_json_log_format(tmp_path: Path, member: str) -> None:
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


@pytest.mark.long
def test_stay_flag_keeps_a_halted_server_alive_to_report_its_error(tmp_path: Path, member: str) -> None:
    keeper = Storage(tmp_path).open_metadata()
    keeper.load()
    keeper.save(Metadata(0, "", "other", b"?" * 16))
    http = one_member().removeprefix("a=")
    process = start("server", "--id", "a", "--members", member, "--data", str(tmp_path), "--http", http, "--stay", "50")
    try:
        block_until(lambda: "belongs to member 'other'" in _answer(http, "readyz")[1])
        status, why = _answer(http, "readyz")
        assert status == 503
        assert _answer(http, "livez") == (200, "live: a restart would not help\n")
        assert "unreachable: " + why.removeprefix("not ready: ").strip() in copycat("status", member[2:]).stdout
        process.send_signal(signal.SIGTERM)
        assert process.wait(150) == HALTED_EXIT_STATUS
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


@pytest.mark.long
def test_admin_commands_are_audit_logged_by_default(member: str) -> None:
    process = start("server", "--id", "a", "--members", member, "--memory")
    try:
        first_line(process)
        assert copycat("grant", "eve", "administer", "--members", member).returncode == EXIT_UNAVAILABLE  # without TLS
    finally:
        process.send_signal(signal.SIGTERM)
        _, log = process.communicate()
    assert "copycat.audit: a caller without a certificate (no certificate): grant eve" in log
