"""Tests of `copycat console`, which serves the web console locally."""

import json
import signal
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from copycat import CopycatClient
from copycat.cli.console import SecretPathApplication
from copycat.cli.main import main
from tests.support.command_line import copycat, finish, first_line, one_member, start
from tests.web.support import ask, console_of

pytestmark = pytest.mark.process


def read(url: str, path: str, **headers: str) -> str:
    with urlopen(Request(url + path, headers=headers), timeout=150) as response:
        return str(response.read().decode())


@pytest.mark.long
def test_console_serves_its_page_before_and_after_the_cluster_has_a_leader() -> None:
    member = one_member()
    console = start("console", "--members", member, "--port", "0", "--json")
    server = None
    try:
        url = json.loads(first_line(console))["url"]
        assert "<title>" in read(url, "")
        (problem,) = json.loads(read(url, "cluster.json"))["problems"][:1]
        assert (problem["name"], "connection refused" in problem["text"]) == ("no_leader", True)

        server = start("server", "--id", "a", "--members", member, "--memory")
        first_line(server)
        assert copycat("put", "users", "ann", "41", "--members", member).returncode == 0
        assert json.loads(read(url, "cluster.json"))["leader"] == "a"
        with pytest.raises(HTTPError, match="403") as refusal:
            read(url, "cluster.json", Host="elsewhere.example")
        refusal.value.close()
        with pytest.raises(HTTPError, match="404") as refusal:
            read(url.rsplit("/", 2)[0], "/cluster.json")
        refusal.value.close()
        console.send_signal(signal.SIGINT)
        assert console.wait(150) == 0
    finally:
        finish(console)
        if server is not None:
            finish(server)


async def test_console_is_served_only_below_a_path_that_differs_at_each_start() -> None:
    site, other = (SecretPathApplication(console_of(CopycatClient("127.0.0.1:1"))) for _ in range(2))

    assert "<title>" in (await ask(site, f"{site.path}/")).text
    assert (await ask(site, site.path)).headers["location"] == f"{site.path}/"
    for path in ("", "/", "/actions.json", "/é/", f"{other.path}/", f"{site.path[:-1]}/", f"{site.path}0/"):
        response = await ask(site, path)
        assert (response.status, site.path in response.text) == (404, False)


@pytest.mark.parametrize("wrong", [["--port", "-1"], ["--port", "70000"], []])
def test_console_requires_members_and_a_valid_port(wrong: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COPYCAT_MEMBERS", raising=False)
    with pytest.raises(SystemExit, match="2"):
        main(["console", *wrong])
