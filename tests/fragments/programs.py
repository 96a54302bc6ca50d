"""Runs the text of a fragment as a real process."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress

from copycat.testing.processes import clean_environment
from tests.examples.production import eventually
from tests.fragments.inventory import FRAGMENTS
from tests.support import forked


def text_of(key):
    return FRAGMENTS[key].text


def replace(text, old, new):
    assert old in text
    return text.replace(old, new)


class Program:
    """A process group that runs Python in a folder, and writes its output to a file there."""

    def __init__(self, folder, arguments, name):
        self._log = folder / f"{name}.log"
        environment = clean_environment() | {"HOME": str(folder), "PYTHONDONTWRITEBYTECODE": "1"}
        start = subprocess.Popen if arguments[0] == "-m" else forked.Popen  # uvicorn spawns its workers
        with self._log.open("w") as log:
            self.process = start(
                [sys.executable, *arguments],
                cwd=folder,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def output(self):
        return self._log.read_text()

    def wait_for(self, pattern):
        assert eventually(lambda: re.search(pattern, self.output)), self.output
        return re.search(pattern, self.output)

    def resume(self):
        """Let a call of `input` return."""
        self.process.stdin.close()

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.process.stdin.close()
