"""A runbook as somebody follows it who is on call: step by step, with the page's own words and commands."""

import re
import shlex

from copycat.raft.server.status import RUNBOOKS_PATH
from tests.support.repository import ROOT

PAGE = ROOT / RUNBOOKS_PATH


class Runbook:
    """One runbook. `steps`: what is still to be done; each must be followed, or be for another case."""

    def __init__(self, heading: str) -> None:
        section = PAGE.read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        after = re.split(r"^\*\*Do not\*\* ", section, maxsplit=1, flags=re.MULTILINE)[1].partition("\n\n")[2]
        after = re.sub(r"\[([^\]]+)\]\([^)]+\)", r"\1", after)  # of links, what is read
        after = re.sub(r"\bMEMBER\b", "b", after)  # the member that the drills are about
        self.steps = [" ".join(each.split()) for each in re.split(r"\n\n|\n(?=\d\. |- )", after) if each.strip()]

    def follow(self, words: str) -> str:
        """Do the step which says this, or these few words of it. Returns it whole."""
        found = [step for step in self.steps if words in step]
        assert len(found) == 1, f"{words!r} is in {len(found)} of the steps that are left: {self.steps}"
        self.steps.remove(found[0])
        return found[0]

    def pass_over(self, *words: str) -> None:
        """These steps are for other cases, and say so."""
        for each in words:
            step = re.sub(r"^\d\. |^- ", "", self.follow(each))
            assert re.match(r"If |`[^`]+`(, or `[^`]+`)?: |Until then", step), f"this step is for every case: {step}"

    def command(self, words: str, step: str = "") -> list[str]:
        """The command of a step that begins like this, as it is typed after `copycat`. step: which, if others have it,
        too."""
        text = self.follow(step or f"`copycat {words}")
        (command,) = [each for each in re.findall(r"`copycat ([^`]+)`", text) if each.startswith(words)]
        return shlex.split(command)
