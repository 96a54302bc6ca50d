"""What the files in deploy/ say, as tests read them."""

import json
import re
import shlex
from collections.abc import Iterator
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from tests.support.repository import ROOT

DEPLOY = ROOT / "deploy"


def documents(name: str) -> list[Any]:
    """What a YAML file in deploy/ holds. Skips the test where nothing reads YAML."""
    yaml: Any = pytest.importorskip("yaml", reason="needs PyYAML: pip install pyyaml")
    return list(yaml.safe_load_all((DEPLOY / name).read_text(encoding="utf-8")))


class Image:
    """The Dockerfile."""

    def __init__(self) -> None:
        text = (DEPLOY / "Dockerfile").read_text(encoding="utf-8")
        self.steps = [line for line in text.splitlines() if line and not line.startswith("#")]

    def values(self, instruction: str) -> list[str]:
        """What follows each of these instructions."""
        return [rest for word, _, rest in (step.partition(" ") for step in self.steps) if word == instruction]

    @property
    def environment(self) -> dict[str, str]:
        """The variables that it sets."""
        pairs = [word.partition("=") for line in self.values("ENV") for word in shlex.split(line)]
        return {name: value for name, _, value in pairs}

    @property
    def command(self) -> list[str]:
        """What a container runs."""
        entry, arguments = self.values("ENTRYPOINT"), self.values("CMD")
        return [*json.loads(entry[0]), *json.loads(arguments[0])]


def of_compose() -> dict[str, dict[str, str]]:
    """The environment of each member in compose.yaml."""
    (file,) = documents("compose.yaml")
    return {name: {**Image().environment, **service["environment"]} for name, service in file["services"].items()}


def stateful_set() -> Any:
    """That of kubernetes.yaml."""
    return next(each for each in documents("kubernetes.yaml") if each["kind"] == "StatefulSet")


def of_kubernetes() -> dict[str, dict[str, str]]:
    """The environment of each pod, as Kubernetes would make it."""
    file = stateful_set()
    (container,) = file["spec"]["template"]["spec"]["containers"]
    pods = {}
    for number in range(file["spec"]["replicas"]):
        name = f"{file['metadata']['name']}-{number}"
        environment = Image().environment
        for variable in container["env"]:
            value = variable.get("value", name)  # the only field it asks for is its name
            environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], value)  # noqa: B023  # called at once
        pods[name] = environment
    return pods


def unit() -> dict[str, list[str]]:
    """The settings of copycat.service, of all sections, with all their values."""
    found: dict[str, list[str]] = {}
    for name, value in _settings((DEPLOY / "copycat.service").read_text(encoding="utf-8")):
        found.setdefault(name, []).append(value)
    return found


def _settings(text: str) -> Iterator[tuple[str, str]]:
    for line in text.splitlines():
        if "=" in line and not line.startswith("#"):
            name, _, value = line.partition("=")
            yield name, value


def commented(name: str, first: str) -> str:
    """The lines of an example in the comment at the head of a file in deploy/, from the line `first` on."""
    lines = (DEPLOY / name).read_text(encoding="utf-8").splitlines()
    start = lines.index(f"#   {first}")
    end = next(at for at in range(start, len(lines)) if not lines[at].startswith("#   "))
    return "\n".join(line.removeprefix("#   ") for line in lines[start:end])


def answers(url: str) -> int:
    """The status of an HTTP answer; 0 while there is none."""
    try:
        with urlopen(url, timeout=5) as answer:
            return int(answer.status)
    except HTTPError as error:
        with error:
            return error.code
    except OSError:
        return 0
