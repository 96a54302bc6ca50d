"""Tests of the advice for a missing optional package."""

import sys
from pathlib import Path

import pytest

from copycat.util.extras import install_command, missing_package_message


@pytest.mark.parametrize(
    ("files", "command"),
    [
        ({}, "'/my env/python' -m pip install 'django>=4.2'"),
        ({"pyvenv.cfg": "home = /usr/bin\n"}, "'/my env/python' -m pip install 'django>=4.2'"),
        ({"pyvenv.cfg": "home = /usr/bin\nuv = 0.9.0\n"}, "uv pip install 'django>=4.2' --python '/my env/python'"),
        (
            {"pyvenv.cfg": "home = /usr/bin\nuv = 0.9.0\n", "pipx_metadata.json": "{}"},
            "pipx inject --force copycat-raft 'django>=4.2'",
        ),
    ],
    ids=["system", "venv", "uv", "pipx"],
)
def test_install_command_targets_the_environment_of_this_process(
    files: dict[str, str], command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment = tmp_path / "copycat-raft"
    environment.mkdir()
    for name, text in files.items():
        (environment / name).write_text(text)
    monkeypatch.setattr(sys, "prefix", str(environment))
    monkeypatch.setattr(sys, "executable", "/my env/python")

    assert install_command("django>=4.2") == command


def test_message_names_the_extra_only_if_there_is_one() -> None:
    command = install_command("h2")
    assert missing_package_message("gRPC", "h2") == f"gRPC needs the package h2: run {command}"
    assert missing_package_message("gRPC", "h2", "web").endswith(f"with its extra [web], or run {command}")
