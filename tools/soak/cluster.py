"""The server processes of a soak run, which use TLS and serve the etcd API, and a client for that API."""

import asyncio
import http.client
import json
import os
import re
import ssl
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any

from cryptography import x509

from copycat.cli.authority import CertificateAuthority, write_private_file
from copycat.client import CopycatClient
from copycat.handle import Copycat
from copycat.io.transport.transport import Role
from copycat.raft.inquiry import StatusByMember, fetch_cluster_status
from copycat.raft.protocol.members import Member
from copycat.testing.processes import LOOPBACK, free_ports
from copycat_trials.chaos.servers import ChaosServers
from copycat_trials.workload.work import CALL_TIMEOUT_SECONDS
from tools.soak.bank import Bank
from tools.soak.checks import SoakError, check_log
from tools.soak.plan import Plan

ROOT = Path(__file__).parents[2]
BANK_IMPORT_PATH = f"{Bank.__module__}:{Bank.__name__}"
SPARE_MEMBER = "d"  # the member that replaces another

STEP_TIMEOUT_SECONDS = 300.0  # long enough for any step, even on a busy host
SESSION_TIMEOUT_SECONDS = 30.0
RESPONSE_TIMEOUT_SECONDS = 10.0
POLL_SECONDS = 0.25


class Certificates:
    """A certificate authority that writes the certificates it issues into a directory."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._directory = directory
        self._authority = CertificateAuthority.new(datetime.now(UTC))
        self._contexts: dict[str, ssl.SSLContext] = {}

    def pem_file(self, name: str, role: Role = Role.USER) -> str:
        """Return the path of a user's or member's PEM file, and issue the certificate if it does not exist yet."""
        file = self._directory / f"{name}.pem"
        if not file.exists():
            write_private_file(file, self._authority.issue(role, name, datetime.now(UTC), host=LOOPBACK))
        return str(file)

    def serial(self, user: str) -> str:
        """Return the serial number of a user's certificate."""
        return f"{x509.load_pem_x509_certificates(Path(self.pem_file(user)).read_bytes())[0].serial_number:x}"

    def context(self, user: str) -> ssl.SSLContext:
        """Return the TLS context with which a user connects to the etcd API."""
        if user not in self._contexts:
            context = ssl.create_default_context(cafile=self.pem_file(user))
            context.load_cert_chain(self.pem_file(user))
            self._contexts[user] = context
        return self._contexts[user]


class SoakCluster(ChaosServers):
    """The servers of a soak run. Unlike in a chaos run, there are no proxies, which would use more CPU than the load.

    Attributes:
        peak_mib: The peak resident memory of each member, across restarts. It is empty if there is no /proc.
        snapshots: The number of snapshots that each member has logged.
        failed_children: The number of child processes whose failure a member has logged.
    """

    _status_timeout_s = RESPONSE_TIMEOUT_SECONDS

    def __init__(self, directory: Path, size: int, plan: Plan, certificates: Certificates) -> None:
        directory.mkdir()
        options = {
            "--resources": BANK_IMPORT_PATH,
            "--check-interval": plan.check_interval,
            "--snapshot-log-size": plan.snapshot_log_mib,
            "--election-timeout": plan.election_timeout_ms,
        }
        words = [str(word) for pair in options.items() for word in pair]
        super().__init__(directory, size, clients=0, random=Random(plan.seed), options=words)
        self.links.clear()
        self.certificates = certificates
        self.peak_mib: dict[str, int] = {}
        self.snapshots: Counter[str] = Counter()
        self.failed_children = 0
        self._spare = Member(SPARE_MEMBER, LOOPBACK, free_ports(1)[0])
        self._all_addresses = f"{self.addresses},{self._spare}"
        self._etcd_ports = dict(zip([*self.members, SPARE_MEMBER], free_ports(size + 1), strict=True))
        self._log_offsets: Counter[str] = Counter()

    def proxied_member_list_for(self, source: str) -> str:
        return self.addresses

    def command(self, name: str) -> list[str]:
        file = self.certificates.pem_file(name, Role.MEMBER)
        etcd = ["--etcd", f"{LOOPBACK}:{self._etcd_ports[name]}", "--etcd-tls", file]
        return [*super().command(name), "--tls", file, *etcd, *(["--join"] if name == SPARE_MEMBER else [])]

    def environment(self, name: str) -> dict[str, str]:
        environment = super().environment(name)
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, [environment.get("PYTHONPATH"), str(ROOT)]))
        return environment

    async def query_statuses(self) -> StatusByMember:
        return await fetch_cluster_status(
            list(self.members.values()), self._status_timeout_s, self.certificates.pem_file("admin")
        )

    async def add_spare(self) -> None:
        """Start the spare member, which requests to join the cluster."""
        self.members[SPARE_MEMBER] = self._spare
        await self.bring_up([SPARE_MEMBER])

    def crash(self, names: list[str]) -> None:
        """Kill members with SIGKILL.

        Raises:
            SoakError: If a member has already failed. This is checked first, because the kill would hide the failure.
        """
        self.check_members()
        self.take_down(names)

    def check_members(self) -> None:
        """Record each member's memory use and snapshot count, and check that no member has failed.

        Raises:
            SoakError: If a member has exited, has halted, or has reported that replicas diverged.
        """
        for name in self.started:
            self._measure_memory(name)
        for name in self.members:
            lines = self._new_log_lines(name)
            self.snapshots[name] += sum("took a snapshot" in line for line in lines)
            self.failed_children += sum("the child process for" in line for line in lines)
            check_log(name, lines)
        self.reap_exited()
        if self.unexpected_exits:
            raise SoakError("; ".join(self.unexpected_exits))

    def children(self) -> set[int]:
        """Return the ids of the processes that the members have forked, and have not yet reaped."""
        found = set[int]()
        for name in self.started:
            with suppress(OSError):  # the member or one of its threads has ended
                for file in Path(f"/proc/{self.process_id(name)}/task").glob("*/children"):
                    found.update(map(int, file.read_text().split()))
        return found

    def _measure_memory(self, name: str) -> None:
        try:
            status = Path(f"/proc/{self.process_id(name)}/status").read_text()
        except OSError:
            return
        if found := re.search(r"VmHWM:\s*(\d+) kB", status):
            self.peak_mib[name] = max(self.peak_mib.get(name, 0), int(found[1]) // 1024)

    def _new_log_lines(self, name: str) -> list[str]:
        if not self.log_file(name).exists():
            return []
        with self.log_file(name).open("rb") as log:
            log.seek(self._log_offsets[name])
            data = log.read()
        complete = data[: data.rfind(b"\n") + 1]
        self._log_offsets[name] += len(complete)
        return complete.decode(errors="replace").splitlines()

    async def wait_until_ready(self) -> str:
        """Wait until all members are voters, agree on the leader and serve clients. Return the leader's name."""
        while True:
            statuses = (await self.statuses()).values()
            ready = {each["id"]: each["leader"] for each in statuses if _is_ready(each)}
            leaders = set(ready.values())
            if ready.keys() == self.members.keys() and len(leaders) == 1 and leaders <= ready.keys():
                return str(leaders.pop())
            await asyncio.sleep(POLL_SECONDS)

    def client_options(self, user: str) -> dict[str, Any]:
        """Return the options for a user's client. The addresses include the spare member that joins later."""
        return {
            "members": self._all_addresses,
            "tls": self.certificates.pem_file(user),
            "session_timeout": SESSION_TIMEOUT_SECONDS,
        }

    def client(
        self, user: str, *, member: Member | None = None, timeout: float | None = CALL_TIMEOUT_SECONDS, **options: Any
    ) -> Copycat:
        """Return a user's client, which is not open yet. With `member`, it connects only to that member."""
        options |= self.client_options(user)
        if member:
            options["members"] = str(member)
        return CopycatClient(**options, discover=False, timeout=timeout)

    async def call_etcd(self, member: str, user: str, call: str, request: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        """Send a request to a member's etcd JSON API.

        Returns:
            The HTTP status and the decoded body. The status is 0 if no response arrived. The body is empty unless the
            status is 200.
        """
        context = self.certificates.context(user)
        return await asyncio.to_thread(_post, self._etcd_ports[member], context, f"/v3/{call}", request)


def _is_ready(status: Any) -> bool:
    return status["role"] in ("leader", "follower") and not status["why_not_ready"]


def _post(port: int, context: ssl.SSLContext, path: str, request: dict[str, Any]) -> tuple[int, dict[str, Any]]:
    connection = http.client.HTTPSConnection(LOOPBACK, port, context=context, timeout=RESPONSE_TIMEOUT_SECONDS)
    try:
        connection.request("POST", path, json.dumps(request))
        response = connection.getresponse()
        body = response.read()
    except OSError, http.client.HTTPException:
        return 0, {}
    finally:
        connection.close()
    return response.status, json.loads(body) if response.status == http.HTTPStatus.OK else {}
