"""A temporary PostgreSQL server on a loopback port."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from copycat.testing.processes import free_ports


class Database:
    """A server with the table `done`.

    Attributes:
        environment: The environment in which libpq connects to this server.
    """

    def __init__(self) -> None:
        found = shutil.which("pg_ctl") or max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=None)
        if found is None:
            raise SystemExit("this campaign needs PostgreSQL: put pg_ctl on the PATH")
        self._programs = Path(found).resolve().parent
        self._user = "postgres" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
        self._directory = Path(tempfile.mkdtemp(prefix="copycat-postgresql-"))
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("PG")} | {
            "PGDATA": str(self._directory / "data"),
            "PGHOST": "127.0.0.1",
            "PGPORT": str(free_ports(1)[0]),
            "PGUSER": "postgres",
            "PGDATABASE": "postgres",
            "PGPASSWORD": os.urandom(16).hex(),
        }

    def create(self) -> None:
        """Create the data, and start the server."""
        if self._user is not None:
            shutil.chown(self._directory, self._user)
        (self._directory / "password").write_text(self.environment["PGPASSWORD"], encoding="utf-8")
        self._run("initdb", "--username=postgres", "--auth=md5", "--pwfile=password", "--no-sync")
        self.start()
        self._run("psql", "-Xc", "create table done (job text, key bigint)")

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        self._run("pg_ctl", "start", "--log=log", "-o", "-h 127.0.0.1 -k '' -F")

    def stop(self) -> None:
        """Drop all connections, and stop the server."""
        self._run("pg_ctl", "stop", "--mode=fast")

    def read_keys(self, job: str) -> set[int]:
        """Return the keys that `job` has stored."""
        return set(map(int, self._run("psql", "-XAtc", f"select key from done where job = '{job}'").split()))

    def close(self) -> None:
        """Stop the server, and delete its data."""
        if (self._directory / "data" / "postmaster.pid").exists():
            self.stop()
        shutil.rmtree(self._directory)

    def _run(self, program: str, *arguments: str) -> str:
        command = [str(self._programs / program), *arguments]
        return subprocess.check_output(command, cwd=self._directory, env=self.environment, user=self._user, text=True)
