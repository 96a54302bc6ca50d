"""Messages about custom state machine classes that only some processes of a shared directory have.

Once a resource of such a class exists, only the processes with the class can serve the directory. The lock file lists
the classes of the serving process, and each last-will file lists those of its client.
"""

import logging
from contextlib import suppress

from copycat.shared.files import LastWillFile, LastWillRegistry, find_prefixed_line
from copycat.shared.holder import ReplicaHost
from copycat.shared.takeover import SERVER_RELEASE_LINE_PREFIX, find_class_digests, lacks_class

_log = logging.getLogger(__name__)

NAMED_PROCESSES_MAX = 3


class MissingClassReporter:
    """Tells the user of one Copycat which processes lack a class, and what to do about it."""

    def __init__(self, host: ReplicaHost, registry: LastWillRegistry, own_will: LastWillFile) -> None:
        self._host = host
        self._registry = registry
        self._own_will = own_will
        self._checked_names: set[str] = set()

    def warn_of_other_processes(self, name: str) -> None:
        """Warn if other processes lack the class `name`, of which a resource exists. Each class is checked once."""
        if name in self._checked_names:
            return
        self._checked_names.add(name)
        if find_prefixed_line(self._host.read_lock_file_lines(), SERVER_RELEASE_LINE_PREFIX) is not None:
            return  # `copycat server` has the class, and does not end with a program
        lacking = set[str]()
        with suppress(OSError):  # only a warning depends on it
            for path, process, digests in self._registry.read_clients():
                if path != self._own_will.path and lacks_class(digests, name) and self._registry.is_locked(path):
                    lacking.add(process)
        if not lacking:
            return
        processes = sorted(lacking)
        unnamed = len(processes) - NAMED_PROCESSES_MAX
        _log.warning(
            "%s has a resource of the class %r, which other processes of that directory lack: %s. They can no longer "
            "serve it, so their calls fail whenever no process with the class is running. Give every program the class "
            "in resources=[...] and restart it, or keep this running: %s",
            self._host.directory,
            name,
            "; ".join(processes[:NAMED_PROCESSES_MAX]) + (f"; and {unnamed} more" if unnamed > 0 else ""),
            self._server_command,
            extra={"directory": self._host.directory, "type_name": name, "processes": processes},
        )

    def explain_refused_creation(self, name: str, *, has_peers: bool) -> str:
        """Return advice for a `create` that failed because some member lacks the class `name`, or "" without any."""
        notes = self._host.read_lock_file_lines()
        remedy = "give every program of the directory the class in resources=[...], and restart it"
        if lacks_class(find_class_digests(notes), name):
            hosts = ". Do the same on the other hosts" if has_peers else ""
            return f"{notes[0]}, serves {self._host.directory} without the class: {remedy}{hosts}"
        if has_peers:
            return (
                f"{notes[0]}, serves this host with the class, but the serving process of another host may lack it: "
                f"on each host, {remedy}"
            )
        return ""

    def explain_outage(self) -> str:
        """Return why calls get no answer if this process has failed to serve for lack of a class, and otherwise ""."""
        if not self._host.missing_class_message:
            return ""
        return (
            f"this process cannot serve {self._host.directory}: {self._host.missing_class_message}. Calls also work "
            f"again once another process with the class opens the directory, such as: {self._server_command}"
        )

    @property
    def _server_command(self) -> str:
        return f"copycat server --data {self._host.directory} --shared --resources module:Class"
