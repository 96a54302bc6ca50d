"""The data of every built-in type and plug-in opens whole, whichever release has stored it, and in whichever form."""

import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tools.release.commits import COMMITS
from tools.release.keep import SAMPLES_PROGRAM, ReleaseArchive, run_python, write_samples
from tools.release.released import HERE, Release, released

import copycat
from copycat.cli.main import main
from copycat.errors import UsageError
from copycat.resource import StateMachine, command
from tests.releases import threaded
from tests.releases.samples.resources import resource_arguments, resource_classes
from tests.releases.samples.support import is_at_least

for framework in ("attrs", "celery", "channels", "django", "limits", "pydantic"):
    pytest.importorskip(framework)

pytestmark = [pytest.mark.long, pytest.mark.posix]

Inspect = Callable[..., dict[str, Any]]

PATH_BY_MODULE = {
    "celery": "celery/",
    "channels": "channels/",
    "django": "django/",
    "etcd": "etcd",
    "function_cache": "functions/",
    "limits": "limits/",
    "periodic": "job/last-run",
}
"""The modules that store data in resources of their own, and how a path of their samples begins."""


@pytest.fixture(scope="module", params=COMMITS, ids=COMMITS.values())
def samples(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReleaseArchive]:
    directory = tmp_path_factory.mktemp("samples")
    yield ReleaseArchive(request.param, directory, "-samples")
    shutil.rmtree(directory)  # the values in parts make it large


@pytest.fixture
def inspect(capsys: pytest.CaptureFixture[str]) -> Inspect:
    def run(*arguments: object) -> dict[str, Any]:
        assert main(["inspect", *map(str, arguments), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return run


def read_and_write(version: str, directory: Path) -> dict[str, Any]:
    return json.loads(run_python(HERE, directory, *SAMPLES_PROGRAM, "read", version, ".", "--and-write"))


@pytest.mark.process
def test_directories_backup_and_export_have_what_their_release_read_and_accept_new_calls(
    samples: ReleaseArchive, capfd: pytest.CaptureFixture[str]
) -> None:
    version = COMMITS[samples.commit]
    expected = json.loads(json.dumps(samples.expected))
    assert expected.keys() >= {"killed", "closed", "backup", *["export.jsonl"] * is_at_least(version, "0.2")}
    if (imported := expected.get("export.jsonl")) and imported["backup_record"]:
        # An import now omits this record, because it describes the backups of another cluster.
        imported["backup_record"] = None
        imported["paths"].remove("copycat/backup")

    found = read_and_write(version, samples.directory)

    assert found.keys() == expected.keys()
    for source, values in expected.items():
        assert found[source].keys() == values.keys()
        for name, value in values.items():
            assert found[source][name] == value, f"{name} in {source}"
    assert "edit" not in capfd.readouterr().err, "a stored schema or digest no longer matches its unchanged class"


def test_replay_after_a_kill_gives_the_same_bytes(samples: ReleaseArchive, tmp_path: Path) -> None:
    arguments = resource_arguments(COMMITS[samples.commit])

    assert main(["repair", str(samples.directory / "killed"), "--to", str(tmp_path / "state"), *arguments]) == 0

    is_equal = (tmp_path / "state").read_bytes() == (samples.directory / "killed.state").read_bytes()
    assert is_equal, "compare the two files with `copycat inspect --at end`"


def assert_nothing_is_missing(release: Release, version: str, directory: Path, inspect: Inspect) -> None:
    """Assert that the samples have each type and path that the release's source names, and that a replay creates it."""
    snapshot_index = max(each["index"] for each in inspect(directory / "killed")["snapshots"])
    resources = inspect(directory / "killed", "--at", "end", *resource_arguments(version))["resources"]
    replayed = [each for each in resources if each["id"] > snapshot_index]  # an id is the index of the creation
    assert all(each in replayed or each["path"].startswith("machines/") for each in resources)

    package = release.source / "copycat"
    text_by_file = {path.relative_to(package): path.read_text("utf-8") for path in package.rglob("*.py")}
    source = "\n".join(text_by_file.values())
    types = set(re.findall(r'name="(copycat\.\w+)"', source)) - {"copycat.access", "copycat.catalog"}
    assert len(types) >= 6
    assert {each["type"] for each in replayed} == types

    plugins = {Path(file.parts[0]).stem for file, text in text_by_file.items() if re.search(r"Location\(", text)}
    assert plugins <= {*PATH_BY_MODULE, "plugins"}, "add samples of the new plug-in"
    paths = {path for module, path in PATH_BY_MODULE.items() if release.has(module)}
    paths |= set(re.findall(rf'Final = "((?:copycat|{"|".join(PATH_BY_MODULE)})/[a-z/]+)"', source))
    if version != "0.8.0":
        paths.discard("copycat/updates")  # later releases only hide these locks
    assert {path for path in paths if not any(each["path"].startswith(path) for each in replayed)} == set()


def test_log_beyond_the_last_snapshot_has_every_type_and_plugin_of_the_release(
    samples: ReleaseArchive, inspect: Inspect
) -> None:
    assert_nothing_is_missing(released(samples.commit), COMMITS[samples.commit], samples.directory, inspect)


@pytest.mark.nightly
@pytest.mark.process
def test_samples_have_every_type_and_plugin_of_the_next_release(tmp_path: Path, inspect: Inspect) -> None:
    version = "1000.0"
    write_samples(HERE, version, tmp_path)

    assert_nothing_is_missing(HERE, version, tmp_path, inspect)


def since(version: str) -> pytest.MarkDecorator:
    commits = {commit: name for commit, name in COMMITS.items() if is_at_least(name, version)}
    return pytest.mark.parametrize("samples", commits, indirect=True, ids=commits.values())


@since("0.12")
async def test_stored_schema_refuses_a_class_that_would_misread_the_data(
    samples: ReleaseArchive, tmp_path: Path
) -> None:
    class Bank(StateMachine, name="Bank"):
        accounts: dict[str, str]

        def __init__(self) -> None:
            self.accounts = {}

    classes = [Bank if cls is threaded.Bank else cls for cls in resource_classes(COMMITS[samples.commit])]

    with pytest.raises(UsageError, match="COPYCAT_ACCEPT_EDITS"):
        await copycat.open(samples.copy(tmp_path, "closed") / "closed", resources=classes).open()


@since("0.13")
async def test_stored_digest_refuses_a_replay_with_an_edited_command(samples: ReleaseArchive, tmp_path: Path) -> None:
    class Bank(threaded.Bank, name="Bank"):
        @command
        def deposit(self, owner: str, amount: int) -> int:
            return amount

    classes = [Bank if cls is threaded.Bank else cls for cls in resource_classes(COMMITS[samples.commit])]

    with pytest.raises(UsageError, match=r"edited code \(Bank\.deposit\)"):
        await copycat.open(samples.copy(tmp_path, "killed") / "killed", resources=classes).open()
