"""Tests of the shell completion scripts that `copycat completion` prints."""

import subprocess
from shutil import which

import pytest

from copycat.cli.main import main

TYPED = """
eval "$1"
COMP_WORDS=(copycat {words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
_copycat
echo "${{COMPREPLY[*]}}"
"""


@pytest.mark.long
@pytest.mark.skipif(which("bash") is None, reason="needs bash")
@pytest.mark.parametrize(
    ("typed", "completed"),
    [
        ("sta", "status"),
        ("re", "remove resources release revoke restore replay repair"),
        ("member pro", "promote"),
        ("get users --pre", "--prefix"),
        ("bench-", ""),
    ],
)
def test_bash_completes_commands_flags_and_subcommands(
    typed: str, completed: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["completion", "bash"]) == 0
    script = capsys.readouterr().out
    command = ["bash", "-c", TYPED.format(words=typed), "bash", script]
    done = subprocess.run(command, capture_output=True, text=True, check=True)

    assert (done.stdout.strip(), done.stderr) == (completed, "")


def test_zsh_and_fish_scripts_include_command_flags(capsys: pytest.CaptureFixture[str]) -> None:
    for shell, told in {"zsh": "*:get) words=", "fish": "__fish_seen_subcommand_from get' -a '"}.items():
        assert main(["completion", shell]) == 0
        (line,) = [each for each in capsys.readouterr().out.splitlines() if told in each]
        assert "--prefix" in line
