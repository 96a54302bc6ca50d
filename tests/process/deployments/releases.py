"""Releases of a till with an edited command, and the processes that run them."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from copycat.testing.processes import clean_environment
from tests.support import forked
from tests.support.waiting import BLOCKING_SECONDS_MAX, block_until

FIRST, HARMLESS, HARMFUL = "cents + 1", "1 + cents", "cents + 2"
"""The prices of three releases. The harmless edit changes the code, but no result."""

REFUSAL = "COPYCAT_REPEAT_EDITED"  # each refusal of an edit names this variable

TILL = """
import os, uuid
from copycat.resource import StateMachine, command, query

DATA = os.path.abspath("data")

class Till(StateMachine):
    receipts: dict[str, int] = {}

    @command
    def ring_up(self, sale: str, cents: int) -> int:
        self.receipts[sale] = PRICE
        return self.receipts[sale]

    @query
    def read(self) -> dict[str, int]:
        return self.receipts

    @query
    def release(self) -> str:
        return "PRICE"

def new_sale():
    return uuid.uuid4().hex

def acknowledge(sale, release, price):
    with open("acknowledged", "a") as file:
        print(sale, price, release, file=file)

def sell(till):
    sale = new_sale()
    acknowledge(sale, till.release(), till.ring_up(sale, 100))

def sell_forever(till):
    while True:
        sell(till)

async def sell_with_asyncio(till):
    sale = new_sale()
    acknowledge(sale, await till.release(), await till.ring_up(sale, 100))

async def sell_forever_with_asyncio(till):
    while True:
        await sell_with_asyncio(till)
"""

READER = """
import json
from copycat import blocking
from till import DATA, Till

with blocking.open(DATA, shared=True, resources=[Till]) as cc:
    print(json.dumps(cc.get("till", Till).read()))
"""


class Site:
    """A folder with the current release, its data directory, and a record of the results that callers were told."""

    _process: "subprocess.Popen[bytes]"  # the latest one

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._price = FIRST
        self._record = folder / "acknowledged"
        self._log = folder / "log"
        self._record.touch()
        self._log.touch()
        # Releases of equal size that are written in the same second would share their cached bytecode.
        self._environment = clean_environment() | {"PYTHONDONTWRITEBYTECODE": "1"}
        self.deploy(FIRST)

    def deploy(self, price: str) -> None:
        """Replace the source of the class. Running processes keep their code."""
        self._price = price
        (self.folder / "till.new").write_text(TILL.replace("PRICE", price))
        (self.folder / "till.new").replace(self.folder / "till.py")

    @contextmanager
    def running(self, *arguments: object, is_fresh: bool = False) -> Iterator["subprocess.Popen[bytes]"]:
        """Run Python in a process group of its own, and kill whatever is left of the group after the block.

        Args:
            is_fresh: Whether the interpreter must not have imported anything.
        """
        start = subprocess.Popen if is_fresh else forked.Popen
        with self._log.open("ab") as log:
            options = {"cwd": self.folder, "env": self._environment, "stdout": log, "stderr": log}
            process = self._process = start([sys.executable, *map(str, arguments)], start_new_session=True, **options)
        try:
            yield process
        finally:
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def run(self, program: str, *arguments: object) -> int:
        """Run a program until it ends, and return its status."""
        (self.folder / "program.py").write_text(program)
        with self.running(self.folder / "program.py", *arguments) as process:
            return process.wait(BLOCKING_SECONDS_MAX)

    @property
    def log(self) -> str:
        return self._log.read_text()

    @property
    def events(self) -> list[str]:
        """The lines that programs have printed after "> ", without the warnings of a busy host."""
        return [line.removeprefix("> ") for line in self.log.splitlines() if line.startswith("> ")]

    def _read_record(self) -> list[list[str]]:
        return [line.split(maxsplit=2) for line in self._record.read_text().split("\n")[:-1]]

    def wait_for_sales(self, count: int = 5) -> None:
        """Wait until the current release has served `count` sales."""

        def has_sold_or_failed() -> bool:
            has_sold = sum(release == self._price for *_, release in self._read_record()) >= count
            return has_sold or REFUSAL in self.log or self._process.poll() is not None

        block_until(has_sold_or_failed, lambda: self.log)
        assert REFUSAL not in self.log, self.log
        assert self._process.poll() is None, self.log

    def assert_results_are_kept(self) -> None:
        """Assert that the current release starts, and finds each result that a caller was told."""
        told = {sale: int(price) for sale, price, _ in self._read_record()}
        command = [sys.executable, "-c", READER]
        reader = forked.run(command, cwd=self.folder, env=self._environment, capture_output=True, text=True)
        assert reader.returncode == 0, reader.stderr + self.log
        stored = json.loads(reader.stdout)
        assert told, self.log
        assert {sale: stored.get(sale) for sale in told} == told, self.log
        assert REFUSAL not in self.log, self.log


def stop_like_systemd(process: "subprocess.Popen[bytes]", *further: signal.Signals) -> int:
    """Send SIGTERM, SIGCONT and any further signals to each process of a service, and return the main one's status."""
    os.killpg(process.pid, signal.SIGTERM)
    for number in (signal.SIGCONT, *further):
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses to signal a group that has only zombies
            os.killpg(process.pid, number)
    return process.wait(BLOCKING_SECONDS_MAX)
