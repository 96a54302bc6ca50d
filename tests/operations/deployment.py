"""The ways to run Copycat, as real processes that an operator drives with the commands of the manual."""

import json
import re
import shlex
import ssl
import sys
import time
from base64 import b64decode, b64encode
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from subprocess import PIPE

from tools.release.released import HERE

from copycat.testing.processes import free_ports
from tests.support.forked import ROOT, Popen, run

WAYS = ["one process", "shared directory", "embedded members", "servers"]
RESOURCES = "--resources shop:Accounts"
ALL_KEYS = {"key": "\0", "range_end": "\0"}


def documented(page, start):
    """Return the first command on a page of the manual that begins with `start`."""
    text = (ROOT / "docs" / f"{page}.md").read_text("utf-8")
    found = re.search(rf"(?:^|^\$ |`)({re.escape(start)}[^`#\n]*)", text, re.MULTILINE)
    assert found, f"{page} no longer has {start!r}"
    return found[1].strip()


class Deployment:
    """A shop and its data. Servers have TLS and permissions."""

    def __init__(self, way, folder):
        self.way = way
        self.folder = folder
        self.has_members = way in ("embedded members", "servers")
        self.names = "abc" if self.has_members else "ab" if way == "shared directory" else "a"
        self._etcd, *addresses = [f"127.0.0.1:{port}" for port in free_ports(4)]
        self.members = ",".join(map("=".join, zip("abc", addresses, strict=True)))
        self.target = ",".join(addresses) if self.has_members else "data/"
        self.expected = {}
        self._processes = {}
        self._running = HERE, None
        if way == "servers":
            self.run(documented("how-to/secure-a-cluster", "copycat certificates"))

    def _options(self, release):
        env = release.environment() | {"PYTHONPATH": f"{release.source}:{Path(__file__).parent}"}
        return {"env": env, "cwd": self.folder, "text": True}

    def run(self, command):
        """Run a command of the manual with this deployment's addresses, and return its output."""
        command = re.sub(r"a=10\.\S+", self.members, re.sub(r" [\d.]+:[56]001\b", f" {self.target}", command))
        options = self._options(HERE)
        options["env"]["COPYCAT_MEMBERS"] = self.target
        if self.way == "servers":
            options["env"]["COPYCAT_TLS"] = "certificates/admin.pem"
        if not self.has_members and RESOURCES not in command:
            command += f" {RESOURCES}"
        done = run([sys.executable, "-m", *shlex.split(command)], capture_output=True, timeout=120, **options)
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    @contextmanager
    def reachable(self):
        """Let commands reach the data, for which a program that does not share its directory must stop."""
        if self.way == "one process":
            self.stop()
        yield
        if self.way == "one process":
            self.start(*self._running)

    # -- processes -----------------------------------------------------------------------------------------------------

    def spawn(self, name, release, *arguments):
        self._processes[name] = Popen([sys.executable, *arguments], stdin=PIPE, stdout=PIPE, **self._options(release))

    def wait_until_ready(self, names):
        for name in names:
            assert self._processes[name].stdout.readline(), f"{name} has not started"

    def _spawn_shop(self, name, release, *arguments):
        self.spawn(name, release, "-c", "import shop; shop.run()", json.dumps(arguments))

    def _spawn_member(self, name, release, level_max):
        options = {"level_after": 0} if release is HERE else {}  # as if ten minutes had passed
        options |= {"level_max": level_max} if level_max else {}
        options |= {"id": name, "members": self.members} if self.has_members else {"shared": len(self.names) > 1}
        directory = f"data/{name}" if self.has_members else "data/"
        etcd = self._etcd if name == "a" else None
        if self.way == "servers":
            tls = f"certificates/{name}.pem"
            options |= {"data": directory, "tls": tls, "etcd": etcd, "etcd_tls": etcd and tls}
            flags = [f"--{key.replace('_', '-')}={value}" for key, value in options.items() if value is not None]
            self.spawn(name, release, "-m", "copycat", "server", *flags, *RESOURCES.split())
        else:
            self._spawn_shop(name, release, directory, options, etcd)

    def start(self, release=HERE, level_max=None):
        is_new = not (self.folder / "data").exists()
        self._running = release, level_max
        for name in self.names:
            self._spawn_member(name, release, level_max)
        self.wait_until_ready(self.names)
        if self.way == "servers":
            for start in ("copycat access watch", "copycat grant orders", "copycat access on") if is_new else ():
                self.run(documented("topics/security", start))
            if is_new:
                self.run(documented("resources/etcd", "copycat grant patroni").replace("patroni", "orders"))
            self._spawn_shop("client", release, f"copycat://{self.target}", {"tls": "certificates/orders.pem"}, None)
            self.wait_until_ready(["client"])

    def restart(self, name, release=HERE, level_max=None):
        self.stop([name])
        self._spawn_member(name, release, level_max)
        self.wait_until_ready([name])

    def change_release(self, release, level_max=None):
        """Restart members one after another, and the programs of a directory together."""
        if not self.has_members:
            self.stop()
            self.start(release, level_max)
            return
        for name in self.names:
            self.restart(name, release, level_max)
            self.run(documented("how-to/upgrade-a-cluster", "copycat status 10").replace("--tls admin.pem", ""))

    def stop(self, names=None):
        for name in names or reversed(list(self._processes)):
            process = self._processes[name]
            if "server" in process.args:
                process.terminate()
            process.communicate(timeout=60)
            del self._processes[name]
            assert process.returncode == 0

    def kill(self):
        while self._processes:
            _, process = self._processes.popitem()
            process.kill()
            process.communicate()

    def lose_data(self):
        self.kill()
        (self.folder / "data").rename(self.folder / "lost")

    # -- data ----------------------------------------------------------------------------------------------------------

    def shop(self, *call):
        process = self._processes["client" if self.way == "servers" else self.names[-1]]
        print(json.dumps(call), file=process.stdin, flush=True)
        return json.loads(process.stdout.readline())

    def _connect_to_etcd(self):
        if self.way != "servers":
            return HTTPConnection(self._etcd, timeout=60)
        certificate = self.folder / "certificates" / "orders.pem"
        context = ssl.create_default_context(cafile=certificate)
        context.load_cert_chain(certificate)
        context.check_hostname = False  # the manual's certificates name no hosts
        return HTTPSConnection(self._etcd, timeout=60, context=context)

    def etcd(self, call, **fields):
        """Return the status and body of a call. Like etcd's clients, repeat it during an election."""
        body = json.dumps({name: b64encode(text.encode()).decode() for name, text in fields.items()})
        for _ in range(20):
            with closing(self._connect_to_etcd()) as connection:
                connection.request("POST", f"/v3/kv/{call}", body)
                response = connection.getresponse()
                if response.status != 503:
                    return response.status, json.load(response)
            time.sleep(0.5)
        raise AssertionError("the port for etcd is unavailable")

    def write(self, name):
        number = self.expected[name] = len(self.expected) + 1
        assert self.shop("write", name, number) is None
        assert self.etcd("put", key=name, value=str(number))[0] == 200

    def check(self):
        """Assert that the state machine, the map and etcd's keys all hold what was written."""
        assert self.shop("read") == [self.expected] * 2
        status, found = self.etcd("range", **ALL_KEYS)
        keys = {b64decode(each["key"]).decode(): int(b64decode(each["value"])) for each in found.get("kvs", ())}
        assert (status, keys) == (200, self.expected)

    def is_map_durable(self):
        with self.reachable():
            return "not durable" not in self.run("copycat resources")
