"""Generate docs/reference/command-line.md from each command's `--help`: its examples, arguments and exit statuses.

`make fix` writes the page, and a test fails if the page is out of date.
"""

import re
from argparse import SUPPRESS, ArgumentParser
from collections.abc import Iterator
from pathlib import Path
from textwrap import wrap
from typing import Final

from copycat.cli.command import Subcommand
from copycat.cli.main import HIDDEN_COMMANDS, NAMES, load, make_parsers

PAGE: Final = Path(__file__).parents[2] / "docs" / "reference" / "command-line.md"

PAGE_HEADER: Final = """\
# Command line

This is what `copycat COMMAND --help` says, without `--members`, `--tls` and others that [many
commands](settings.md#other-commands) have, and without the schedules of `simulate`. A setting comes from the
first of these that has it:

1. the flag: `--free-space-min 64`
2. the environment: `COPYCAT_FREE_SPACE_MIN=64`; the tables give each setting's variable
3. a TOML file, which `--config` or `COPYCAT_CONFIG` names, with a table for each command:

```toml
[server]
id = "a"
members = "a=10.0.0.1:5001,b=10.0.0.2:5001,c=10.0.0.3:5001"
data = "/var/lib/copycat"
```

The file must be UTF-8. `members` may also be a list there, and line breaks may replace its commas anywhere. A table
that names no command, such as `[Server]`, is ignored with a warning.

A `--timeout` is in seconds, or names its unit: `90s`, `5m`. With `--json`, commands
print JSON, with the fields listed below.

Every command exits with 2 after a usage error. Unless it lists other statuses, it exits with: 0 success; 1 not found,
or failed; 3 the cluster refused, or did not respond; 130 after Ctrl-C, and 143 after SIGTERM.

Where a command takes a FILE to read or to write, `-` is stdin or stdout, and messages go to stderr. A pipe is read or
written. A link stays, and the file it leads to is replaced.

<!-- make fix writes this page -->
"""

COMMON_FLAGS: Final = ("--help", "--config", "--json", "--members", "--resources", "--tls", "--timeout")
"""The flags that many commands share. The settings page explains them, so the commands' tables omit them."""

GUIDES: Final = {
    "server": "deploy",
    "certificates": "secure-a-cluster",
    "status": "runbooks",
    "console": "use-the-console",
    "member": "change-members",
    **dict.fromkeys(("get", "put", "remove", "watch", "resources", "locks", "lock"), "use-the-shell"),
    "quota": "share-a-cluster-among-teams",
    **dict.fromkeys(("backup", "restore", "repair"), "back-up-and-restore"),
    **dict.fromkeys(("export", "import"), "export-and-import"),
    "replay": "change-a-state-machine",
    **dict.fromkeys(("simulate", "chaos"), "test-under-faults"),
}
"""The how-to guide to link for each command."""

OMITTED_PARAGRAPH: Final = re.compile(
    r"exit status: 0 success; (1 (not found, or )?failed( \(see the message\))?; )?2 usage error"
    r"(; 3 the cluster refused, or did not respond)?(; 130 interrupted)?\."
    r"|With --schedule, one of these scenarios .*"
)
"""The usual exit statuses, which the page's header gives, and the schedules, which only test Copycat itself."""

OMITTED_PHRASE: Final = re.compile(r";\s+2\s+usage\s+error|\s+\(see\s+the\s+message\)")
"""The parts of other exit statuses that the page's header gives for all commands."""

LINKED_HELP_CHARACTERS_MIN: Final = 50
"""Shorter help texts are repeated, because a link would save the reader nothing."""

TWO_COLUMN_LINE: Final = re.compile(r" *([\w-]+) {2,}(.+)")
CODE_PATTERN: Final = re.compile(r"`[^`]+`|(?<![\w`-])--[a-z][a-z-]*|\b[a-z]+(?:_[a-z]+)+\b|\b[A-Z]+_[A-Z_]+\b")


def help_to_markdown(text: str) -> str:
    """Convert a paragraph of help text to Markdown.

    Flags and identifiers become code spans, and lines with two columns become a list.
    """
    lines = text.splitlines()
    if all(map(TWO_COLUMN_LINE.match, lines[-2:])):
        intro = "\n".join(line for line in lines if not TWO_COLUMN_LINE.match(line))
        items = "\n".join(TWO_COLUMN_LINE.sub(r"- `\1`: \2", line) for line in lines if TWO_COLUMN_LINE.match(line))
        return f"{help_to_markdown(intro)}\n\n{items}" if intro else items
    whole = " ".join(line.strip() for line in lines)
    whole = whole if whole.startswith("JSON") else mark_as_code(whole)
    return "\n".join(wrap(whole[0].upper() + whole[1:], 120, break_long_words=False, break_on_hyphens=False))


def mark_as_code(text: str) -> str:
    """Put backticks around the flags and identifiers in `text`."""
    return CODE_PATTERN.sub(lambda found: f"`{found[0].strip('`')}`", text)


def argument_rows(command: Subcommand, parser: ArgumentParser, first_uses: dict[str, str]) -> Iterator[str]:
    """Yield a Markdown table row for each argument of a command.

    `copycat server` gets no rows, because its arguments are all listed on the settings page.

    Args:
        first_uses: The first command that has each help text. Later commands link to that command.
    """
    variables = {f"--{setting.name}": f"<br>`{setting.variable(command.prefix)}`" for setting in command.settings}
    for each in parser._actions:
        flag = each.option_strings[-1] if each.option_strings else ""
        if flag not in COMMON_FLAGS and each.help and each.help != SUPPRESS and command.name != "server":
            value = "" if each.nargs == 0 or each.const else each.metavar or each.dest.upper()
            name = f"{flag} {value}".strip().replace("|", "\\|")
            first = first_uses.setdefault(each.help, command.name)
            is_repeated = first != command.name and len(each.help) >= LINKED_HELP_CHARACTERS_MIN
            meaning = f"as for [`{first}`](#copycat-{first})" if is_repeated else mark_as_code(each.help)
            yield f"| `{name}`{variables.get(flag, '')} | {meaning} |"


def render_section(command: Subcommand, parser: ArgumentParser, first_uses: dict[str, str]) -> str:
    """Return the Markdown section for one command."""
    examples, *explained = command.epilog.strip().split("\n\n")
    shown = "\n".join(line.removeprefix("example:").strip() for line in examples.splitlines())
    parts = [f"## copycat {command.name}", f"{help_to_markdown(command.summary)}.", f"```\n{shown}\n```"]
    if rows := [*argument_rows(command, parser, first_uses)]:
        parts.append("\n".join(["| Argument | |", "|---|---|", *rows]))
    kept = [each for each in explained if not OMITTED_PARAGRAPH.fullmatch(" ".join(each.split()))]
    parts += [help_to_markdown(OMITTED_PHRASE.sub("", each)) for each in kept]
    if guide := GUIDES.get(command.name):
        parts.append(f"See [the guide](../how-to/{guide}.md).")
    return "\n\n".join(parts)


def render_page() -> str:
    """Return the generated Markdown of the page."""
    _, parsers = make_parsers(map(load, NAMES))
    first_uses: dict[str, str] = {}
    sections = (render_section(load(name), parsers[name], first_uses) for name in NAMES if name not in HIDDEN_COMMANDS)
    return "\n\n".join([PAGE_HEADER.rstrip(), *sections]) + "\n"


if __name__ == "__main__":
    PAGE.write_text(render_page(), encoding="utf-8")
