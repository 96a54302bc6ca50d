"""Runs the commands of the grid, and judges its cells.

A cell is one command in one situation. It is good if the exit status is the documented one and agrees with what a
program then finds, there is no traceback, and a command that fails leaves old data whole and creates nothing.
"""

import json
import os
import shutil
import signal
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from copycat import blocking
from copycat.testing.processes import free_ports
from tests.support.command_line import COPYCAT

SCRATCH = Path("tmp")
"""The commands' folder for temporary files. Like all paths of the grid, it is relative to the working directory."""

HUNG_SECONDS = 150


@dataclass
class Result:
    words: list[str]
    status: int
    out: str
    err: str

    def lines(self):
        return [json.loads(line) for line in self.out.splitlines()]


class Grid:
    """Starts commands, and collects the bad cells, so that one run reports all of them."""

    def __init__(self):
        self.bad_cells = []
        self._processes = []

    def start(self, *words, env=None, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE):
        process = subprocess.Popen(
            [*COPYCAT, *map(str, words)],
            env={**os.environ, "TMPDIR": str(SCRATCH.absolute()), **(env or {})},
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # a background job inherits SIG_IGN
        )
        self._processes.append(process)
        return process

    def run(self, *words, data=None, **options):
        return finish(self.start(*words, **options, **({} if data is None else {"stdin": subprocess.PIPE})), data)

    def cell(self, column, result, statuses, *checks):
        """Judge a cell. A check is a pair of what should hold, and a truth value or a function that returns one."""
        statuses = (statuses,) if isinstance(statuses, int) else statuses
        wrong = [] if result.status in statuses else [f"status {result.status}, not in {statuses}"]
        wrong += [text for text in ("Traceback", "Exception ignored", "HUNG", "never retrieved") if text in result.err]
        for what, check in checks:
            try:
                if not (check() if callable(check) else check):
                    wrong.append(f"not true: {what}")
            except Exception as error:
                wrong.append(f"not true: {what} ({error!r})")
        if wrong:
            said = (result.out + result.err)[-400:]
            self.bad_cells.append(f"[{column}] {result.words}: {'; '.join(wrong)}; it said {said!r}")

    def read_state(self, place):
        """Return the cluster's data without the header and the remaining times, and the paths of its resources."""
        lines = self.run("export", place).lines()[1:]
        data = [{name: each[name] for name in each.keys() - {"ttl_ms", "delay_ms"}} for each in lines]
        return data, [each["path"] for each in self.run("resources", place, "--json").lines()]

    def kill_processes(self):
        for process in self._processes:
            with process:
                process.kill()


def finish(process, data=None):
    """Wait for a command, and return its result."""
    try:
        out, err = process.communicate(data, timeout=HUNG_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        out, err = process.communicate()
        err = (err or b"") + b"\nHUNG"
    out, err = ((each or b"").decode(errors="replace") for each in (out, err))
    return Result(process.args[len(COPYCAT) :], process.returncode, out, err)


class Cluster:
    """Three server processes, whose data is in the folder `name`."""

    def __init__(self, grid, name, tls=False):
        self._grid = grid
        self.at = {each: f"127.0.0.1:{port}" for each, port in zip("abc", free_ports(3), strict=True)}
        self.members = ",".join(self.at.values())
        self.admin = ["--tls", "certs/admin.pem"] if tls else []
        self.processes = {}
        listed = ",".join(f"{each}={at}" for each, at in self.at.items())
        for each in "abc":
            words = ["server", "--id", each, "--members", listed, "--data", f"{name}/{each}"]
            words += ["--tls", f"certs/{each}.pem"] if tls else []
            with open(f"{name}-{each}.log", "ab") as log:
                self.processes[each] = grid.start(*words, stdout=log, stderr=log)
        self.ready()

    def ready(self):
        """Wait until all members are ready, and return the leader's id."""
        found = self._grid.run("status", self.members, "--wait", 100, "--json", *self.admin)
        assert found.status == 0, found
        return json.loads(found.out)["leader"]

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()


def seed(cc, at=""):
    users = cc.create(at + "users", blocking.DistributedMap[str, int])
    users.put("ann", 41)
    users.put("bob", 42)
    cc.create(at + "tags", blocking.DistributedSet[str]).add("red")
    cc.create(at + "limit", blocking.DistributedAtomicValue[int]).set(10)
    cc.create(at + "visits", blocking.DistributedCounter).set(3)
    cc.create(at + "cache", blocking.DistributedCache[str, int]).put("k", 1)
    cc.create(at + "news", blocking.DistributedTopic[str])
    cc.create(at + "door", blocking.DistributedLock)
    mail = cc.create(at + "mail", blocking.DistributedQueue[str])
    for item in ("bad 1", "bad 2"):
        mail.put(item)
        with suppress(ValueError), mail.take(attempts=1):
            raise ValueError("no")
    mail.put("Dear Ann", id="order 7", delay=3600)


def write_export(name, lines):
    resources = sum("type" in each for each in lines)
    last = {"end": "export", "resources": resources, "entries": len(lines) - resources}
    Path(name).write_text(
        "".join(json.dumps(each) + "\n" for each in [{"copycat": "export", "format": 1}, *lines, last])
    )
    return name


def map_lines(path, count, value=1):
    return [
        {"resource": path, "type": "copycat.map"},
        *({"resource": path, "key": f"k{n}", "value": value} for n in range(count)),
    ]


def remove_leftovers():
    """Remove the temporary and partial files that commands have left, and return their names."""
    found = [*SCRATCH.iterdir(), *Path().glob("*.part")]
    for each in found:
        if each.is_dir():
            shutil.rmtree(each)
        else:
            each.unlink()
    return [each.name for each in found]
