"""Django's settings, and a server process, for the tests of the Django plug-in."""

import subprocess
import sys
from pathlib import Path
from typing import Any, Self

import django
from django.conf import settings

from copycat.testing.processes import free_ports
from tests.support.forked import Popen


def configure_django() -> None:
    if not settings.configured:
        settings.configure()
    django.setup()


class Server:
    """A cluster of one server process on a free port. It keeps its data across a restart."""

    process: "subprocess.Popen[Any]"

    def __init__(self, directory: Path, environment: dict[str, str] | None = None) -> None:
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.url = f"copycat://{self.address}"
        self.directory = directory / "a"
        self.environment = environment

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        command = [sys.executable, "-m", "copycat", "server", "--id", "a", "--members", f"a={self.address}"]
        quiet = subprocess.DEVNULL
        self.process = Popen(
            [*command, "--data", str(self.directory)], env=self.environment, stdout=quiet, stderr=quiet
        )

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()
