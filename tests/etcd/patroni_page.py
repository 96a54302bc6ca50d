"""The hosts of the page on Patroni, as processes of this one: its own commands, with its own configuration."""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Self, TypeVar
from urllib.error import URLError
from urllib.request import urlopen

from copycat.testing.processes import LOOPBACK, clean_environment, free_ports
from tests.support import forked
from tests.support.repository import ROOT
from tests.support.waiting import block_until

PAGE = ROOT / "docs" / "how-to" / "run-postgresql-with-patroni.md"
MEMBERS = {"1": "a", "2": "b", "3": "c"}  # of Copycat, by host
POSTGRES = "postgres"
PASSWORD = "choose-one"
AS_POSTGRES = ["setpriv", f"--reuid={POSTGRES}", f"--regid={POSTGRES}", "--clear-groups"] if os.getuid() == 0 else []
PATIENCE_SECONDS = 150.0

T = TypeVar("T")


def missing() -> str:
    """What this machine lacks to run the page; "" when nothing."""
    binaries = re.findall(r"bin_dir: (\S+)", PAGE.read_text(encoding="utf-8"))[0]
    if shutil.which("postgres", path=binaries) is None:
        return f"there is no PostgreSQL in {binaries}: apt install postgresql"
    return (
        "" if patroni() else f"there is no Patroni that {POSTGRES} can run: apt install patroni, or put another on PATH"
    )


@cache
def patroni() -> str:
    """The first program `patroni` that PostgreSQL's user can run: the interpreter behind it may be out of reach."""
    for directory in [str(Path(sys.executable).parent), *os.get_exec_path()]:
        program = shutil.which("patroni", path=directory)
        if program is not None:
            tried = [*AS_POSTGRES, "sh", "-c", '"$0" --version', program]
            if subprocess.run(tried, capture_output=True, check=False).returncode == 0:
                return program
    return ""


class Hosts:
    """Three hosts, each with a member of Copycat and a node of Patroni; all end with `async with`.

    store: "host:port,...", where Patroni finds an etcd; None: it uses Copycat. with_tls: as the page says below.
    """

    def __init__(self, store: str | None = None, *, with_tls: bool = False) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="patroni-"))
        self._store = store
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._text = PAGE.read_text(encoding="utf-8")
        places = [(host, port) for host in MEMBERS for port in sorted({*re.findall(r"10\.0\.0\.1:(\d+)", self._text)})]
        self._ports = dict(zip(places, free_ports(len(places)), strict=True))
        if AS_POSTGRES:
            shutil.chown(self.directory, POSTGRES, POSTGRES)
        if with_tls:
            self._use_tls()

    def _use_tls(self) -> None:
        """Make the certificates that the page wants, and change command and configuration as it says."""
        members = ",".join(f"{member}={LOOPBACK}:1" for member in MEMBERS.values())
        names = "--members", members, "--users", POSTGRES, "--directory", f"{self.directory}/tls"
        subprocess.run([sys.executable, "-m", "copycat", "certificates", *names], env=clean_environment(), check=True)
        if AS_POSTGRES:
            for file in (self.directory / "tls", self.directory / "tls" / f"{POSTGRES}.pem"):
                shutil.chown(file, POSTGRES, POSTGRES)
        plain, secured = re.findall(r"^etcd3:\n(?: .+\n)+", self._text, re.MULTILINE)
        self._text = self._text.replace(
            plain, secured.replace("/etc/patroni.pem", f"{self.directory}/tls/{POSTGRES}.pem")
        )
        own = f"{self.directory}/tls/a.pem"
        self._text = self._text.replace("--insecure\n", f"--tls {own} --etcd-tls {own}\n")  # loopback would have none

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            error.add_note(self.logs())
        for host in MEMBERS:
            self.kill(host)
        shutil.rmtree(self.directory)

    # -- starting and ending -------------------------------------------------------------------------------------------

    def start(self, host: str) -> None:
        """Start what the page starts on a host, unless it runs."""
        if self._store is None:
            self.start_copycat(host)
        configuration = self.directory / f"{host}.yml"
        configuration.write_text(self._here(self._block("scope: "), host))
        data = self.directory / host
        data.mkdir(exist_ok=True)
        if AS_POSTGRES:
            shutil.chown(data, POSTGRES, POSTGRES)
        self._start(f"patroni-{host}", *AS_POSTGRES, patroni(), str(configuration))

    def start_copycat(self, host: str) -> None:
        """Start the member of Copycat, unless it runs."""
        _, *words = shlex.split(self._here(self._block("/opt/patroni/bin/copycat server"), host))
        self._start(f"copycat-{host}", sys.executable, "-m", "copycat", *words)

    def _start(self, name: str, *words: str) -> None:
        if name not in self._processes:
            with (self.directory / f"{name}.log").open("ab") as log:
                self._processes[name] = subprocess.Popen(
                    words, stdout=log, stderr=log, env=clean_environment(), start_new_session=True
                )

    def kill(self, host: str) -> None:
        """`kill -9` all that runs there, as when its power fails."""
        self.kill_postgresql(host)
        self.kill_copycat(host)

    def kill_postgresql(self, host: str) -> None:
        """`kill -9` PostgreSQL and Patroni."""
        self._kill(f"patroni-{host}")
        try:
            os.kill(int((self.directory / host / "orders" / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)
        except FileNotFoundError, ProcessLookupError:
            pass
        self.until("the children of the postmaster to see that", lambda: not self._listens(host))

    def kill_copycat(self, host: str) -> None:
        """`kill -9` the member of Copycat."""
        self._kill(f"copycat-{host}")

    def _kill(self, name: str) -> None:
        process = self._processes.pop(name, None)
        if process is not None:
            process.kill()
            process.wait()

    def _listens(self, host: str) -> bool:
        with socket.socket() as link:
            return link.connect_ex((LOOPBACK, self._ports[host, "5432"])) == 0

    # -- looking -------------------------------------------------------------------------------------------------------

    def until(self, what: str, probe: Callable[[], T | None]) -> T:
        """What `probe` gives in the end, asked again and again."""
        return block_until(probe, lambda: f"waited in vain for {what}", seconds=PATIENCE_SECONDS)

    def ask(self, host: str, query: str) -> str | None:
        """What PostgreSQL there answers; None: it does not, or refuses."""
        done = subprocess.run(
            ["psql", "-h", LOOPBACK, "-p", str(self._ports[host, "5432"]), "-U", POSTGRES, "-Atc", query],
            env={**clean_environment(), "PGPASSWORD": PASSWORD, "PGCONNECT_TIMEOUT": "2"},
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stdout.strip() if done.returncode == 0 else None

    def primary(self) -> str | None:
        """The host whose PostgreSQL takes writes."""
        return next((host for host in MEMBERS if self.ask(host, "select pg_is_in_recovery()") == "f"), None)

    def replicas(self) -> set[str]:
        """The hosts that run as replicas, as Patroni says. Debian's 3.0 never calls them "streaming"."""
        for host in MEMBERS:
            try:
                with urlopen(f"http://{LOOPBACK}:{self._ports[host, '8008']}/cluster", timeout=2) as answer:
                    nodes = json.load(answer)["members"]
            except URLError, OSError:
                continue
            copying = [each for each in nodes if each["role"] != "leader" and each["state"] in ("running", "streaming")]
            return {each["name"].removeprefix("pg") for each in copying}
        return set()

    def copycat_leader(self) -> str | None:
        """The host where the leading member of Copycat runs."""
        addresses = ",".join(f"{LOOPBACK}:{self._ports[host, '5001']}" for host in MEMBERS)
        done = forked.run(
            [sys.executable, "-m", "copycat", "status", addresses, "--json"],
            env=clean_environment(),
            capture_output=True,
            check=False,
        )
        leader = json.loads(done.stdout or "{}").get("leader")
        return next((host for host, member in MEMBERS.items() if member == leader), None)

    def patronictl(self, host: str, *words: str) -> str:
        """What this command prints there."""
        return subprocess.run(
            [*AS_POSTGRES, f"{patroni()}ctl", "-c", str(self.directory / f"{host}.yml"), *words],
            env=clean_environment(),
            capture_output=True,
            text=True,
            check=True,
        ).stdout

    def logs(self) -> str:
        """The end of each log."""
        return "\n".join(f"--- {log.name}\n{log.read_text()[-3000:]}" for log in sorted(self.directory.glob("*.log")))

    # -- the page ------------------------------------------------------------------------------------------------------

    def _block(self, beginning: str) -> str:
        """The code block of the page that begins so."""
        blocks: list[str] = re.findall(r"^```\w*\n(.*?)^```", self._text, re.MULTILINE | re.DOTALL)
        return next(each for each in blocks if each.startswith(beginning))

    def _here(self, text: str, host: str) -> str:
        """What stands there for the first host, for this one, with places that are free here."""
        text = re.sub(r"10\.0\.0\.1(:\d+)(?![\d,])", rf"10.0.0.{host}\1", text)  # but for lists of all hosts
        text = re.sub(r"10\.0\.0\.(\d):(\d+)", lambda found: f"{LOOPBACK}:{self._ports[found[1], found[2]]}", text)
        if self._store is not None:
            text = re.sub(r"(?<=  hosts: )\S+", self._store, text)
        for here, there in {
            f"name: pg{host}": "name: pg1",
            f"--id {MEMBERS[host]}": "--id a",
            f"/tls/{MEMBERS[host]}.pem": "/tls/a.pem",
            f"{LOOPBACK}/32": "10.0.0.0/24",
            f"{self.directory}/{host}": "/var/lib/postgresql",
            f"{self.directory}/copycat-{host}": "/var/lib/copycat",
        }.items():
            text = text.replace(there, here)
        return text
