"""Real servers, and the manual's shell lines as processes that use them."""

import os
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from copycat.testing.processes import clean_environment
from tests.support.command_line import copycat
from tests.support.process_cluster import ProcessCluster

PROGRAMS = Path(sys.executable).parent
PAGE_ADDRESS = re.compile(r"\b10\.0\.0\.(\d):5001")


class Hosts:
    """A cluster in `folder`, whose members stand for 10.0.0.1, 10.0.0.2 and so on."""

    def __init__(self, folder, size):
        self.folder = folder
        self.cluster = ProcessCluster(folder, size)
        self.addresses = [member.address for member in self.cluster.members.values()]
        self.shells = []

    def localize(self, text):
        return PAGE_ADDRESS.sub(lambda found: self.addresses[int(found[1]) - 1], text)

    def copycat(self, *words):
        """Run a command of the test itself, which must succeed, and return its output."""
        done = copycat(*words, "--members", self.cluster.addresses)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start_members(self, names=None):
        self.cluster.start(names)
        self.copycat("status", "--wait", "120")

    def leader(self):
        return re.search(r"(\w+) leads", self.copycat("status", "--wait", "120"))[1]

    def lose_leader(self):
        self.cluster.kill([self.leader()])

    def restart_all_members(self):
        self.cluster.kill()
        self.start_members()

    def start(self, script, *, environment=None, **variables):
        """Start `script` in a shell. By default, its environment is that of a user who has named the cluster."""
        if environment is None:
            path = f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}"
            environment = clean_environment() | {"PATH": path, "COPYCAT_MEMBERS": self.cluster.addresses}
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        command = ["/bin/sh", "-c", self.localize(script)]
        self.shells.append(subprocess.Popen(command, cwd=self.folder, env=environment | variables, text=True, **pipes))
        return self.shells[-1]

    def run(self, script, **variables):
        shell = self.start(script, **variables)
        out, errors = shell.communicate()
        return subprocess.CompletedProcess(script, shell.returncode, out, errors)

    def write_script(self, name, text):
        (self.folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (self.folder / name).chmod(0o755)

    def close(self):
        for shell in self.shells:
            with shell:
                shell.terminate()
        self.cluster.kill()


CLUSTER_FAULTS = {"new leader": Hosts.lose_leader, "restart of all members": Hosts.restart_all_members}


@contextmanager
def running_hosts(folder, size=3):
    hosts = Hosts(folder, size)
    try:
        hosts.start_members()
        yield hosts
    finally:
        hosts.close()


def typed_lines(text):
    """Return the commands of a block that also shows their output."""
    return re.findall(r"^\$ (.+)", text, re.MULTILINE)
