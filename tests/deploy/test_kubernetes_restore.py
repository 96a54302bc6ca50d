"""Runs the restore procedure of the Kubernetes page, with local processes as pods, and directories as volumes."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from copycat.testing.processes import clean_environment, free_ports
from tests.deploy.manifests import DEPLOY, Image, answers, of_kubernetes, stateful_set
from tests.support import forked
from tests.support.command_line import copycat, finish
from tests.support.waiting import block_until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]


class LocalStatefulSet:
    """Does what the page's `kubectl` commands do to the StatefulSet of the manifest."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.container: dict[str, Any] = {}
        self.pods: dict[str, subprocess.Popen[Any]] = {}
        self.environments = of_kubernetes()
        ports = iter(free_ports(6))
        members = ",".join(f"{name}=127.0.0.1:{next(ports)}" for name in self.environments)
        for name, environment in self.environments.items():
            (home / name / "lost+found").mkdir(parents=True)
            environment["COPYCAT_MEMBERS"] = members
            environment["COPYCAT_HTTP"] = f"127.0.0.1:{next(ports)}"
            environment["COPYCAT_DATA"] = environment["COPYCAT_DATA"].replace(
                *Image().values("WORKDIR"), f"{home}/{name}"
            )
            environment["COPYCAT_TLS"] = f"{home}{environment['COPYCAT_TLS']}"

    def run(self, command: str) -> bytes:
        """Run a `kubectl` command, and return the output of `kubectl exec`."""
        match shlex.split(command.removeprefix("kubectl ")):
            case ["apply", "--kustomize", "mine"]:  # this keeps the fields that only a patch has set
                self.container |= stateful_set()["spec"]["template"]["spec"]["containers"][0]
                self.scale(stateful_set()["spec"]["replicas"])
            case ["scale", "statefulset", "copycat", "--replicas", count]:
                self.scale(int(count))
            case ["patch", "statefulset", "copycat", "--patch", patch]:
                assert not self.pods, "this would start a rollout"
                (changes,) = json.loads(patch)["spec"]["template"]["spec"]["containers"]
                assert changes["name"] == self.container["name"]
                self.container |= changes
            case ["wait", "pod", "--selector", "app=copycat", "--for", "delete", "--timeout", _]:
                while self.pods:
                    self.pods.popitem()[1].wait()
            case ["wait", "statefulset", "copycat", "--for", "jsonpath={.status.readyReplicas}=3", "--timeout", _]:
                block_until(lambda: sum(map(self.passes_probes, self.pods)) == 3)
            case ["exec", "--stdin", pod, "--", *words, "<", file]:
                return self.execute(pod, words, (self.home / file).read_bytes())
            case ["exec", pod, "--", *words, ">", file, "&&", "mv", source, target]:
                (self.home / file).write_bytes(self.execute(pod, words))
                (self.home / source).rename(self.home / target)
            case ["exec", pod, "--", *words]:
                return self.execute(pod, words)
            case _:
                pytest.fail(f"unknown command: {command}")
        return b""

    def scale(self, count: int) -> None:
        for number, name in enumerate(self.environments):
            if number >= count:
                self.pods[name].terminate()
            elif name not in self.pods:
                self.pods[name] = self.start(name, self.container.get("command") or Image().command)

    def passes_probes(self, pod: str) -> bool:
        assert self.pods[pod].poll() is None
        probes = filter(None, (self.container["livenessProbe"], self.container["readinessProbe"]))
        address = self.environments[pod]["COPYCAT_HTTP"]
        return all(answers(f"http://{address}{each['httpGet']['path']}") == 200 for each in probes)

    def start(self, pod: str, words: list[str], **streams: int) -> "subprocess.Popen[Any]":
        command = [sys.executable, "-m", *words] if words[0] == "copycat" else words
        return forked.Popen(command, env=clean_environment() | self.environments[pod], cwd=self.home / pod, **streams)

    def execute(self, pod: str, words: list[str], data: bytes = b"") -> bytes:
        assert self.pods[pod].poll() is None
        process = self.start(pod, words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        output, _ = process.communicate(data)
        assert process.returncode == 0, words
        return bytes(output)


def documented_commands() -> Iterator[str]:
    """Yield the commands of the page's section, with its loop unrolled."""
    page = (DEPLOY.parent / "docs" / "how-to" / "run-in-kubernetes.md").read_text("utf-8")
    section = page.partition("\n## Back up and restore\n")[2].partition("\n## ")[0]
    for block in section.replace(",\n", ",").split("```")[1::2]:
        lines = [line.strip() for line in block.strip().splitlines()]
        if loop := re.fullmatch(r"for pod in (.+); do", lines[0]):
            lines = [line.replace("$pod", pod) for pod in loop[1].split() for line in lines[1:-1]]
        yield from lines


@pytest.mark.nightly
def test_documented_commands_restore_onto_used_and_new_volumes(tmp_path: Path) -> None:
    cluster = LocalStatefulSet(tmp_path)
    members = ",".join(cluster.environments)
    copycat("certificates", "--members", members, "--directory", str(tmp_path / "tls")).check_returncode()
    backup, stop, wait, *restore = documented_commands()
    try:
        cluster.run("kubectl apply --kustomize mine")
        cluster.run("kubectl exec copycat-0 -- copycat status --wait 150")
        cluster.run("kubectl exec copycat-0 -- copycat put users ann 41")
        for command in (backup, "kubectl exec copycat-0 -- copycat put users ann 42", stop, wait):
            cluster.run(command)
        shutil.rmtree(tmp_path / "copycat-1" / "copycat")

        for command in restore:
            cluster.run(command)

        assert cluster.run("kubectl exec copycat-1 -- copycat get users ann") == b"41\n"
        assert len(list(tmp_path.glob("copycat-*/old-*/copycat/metadata-a"))) == 2
    finally:
        for pod in cluster.pods.values():
            finish(pod)
