"""The rows of the grid: one command line for each subcommand, and for each of its actions, found from the parser."""

from argparse import ArgumentParser

from copycat.cli.command import MEMBERS_OR_DIRECTORY_SETTING, MEMBERS_SETTING
from copycat.cli.main import NAMES, load, make_parsers

EXAMPLE_BY_ARGUMENT = {
    "path": "users",
    "key": "ann",
    "value": "1",
    "name": "door",
    "member": "a",
    "user": "ann",
    "rights": "read",
    "serial": "4F2A",
    "file": "small.jsonl",
}
"""A value for each positional argument. A new required argument needs an entry, and an optional one may have none."""

OPTIONS_BY_ROW = {
    "backup": ["--force"],
    "console": ["--port", "0"],
    "export": ["--output", "small.jsonl", "--force"],
    "grant": ["--prepare"],
    "lock": ["--", "touch", "ran"],
    "quota set": ["--path", "users", "--entries", "9"],
    "quota remove": ["--path", "users"],
}


def find_cluster_rows(members: str, *options: str) -> dict[str, list[str]]:
    """Return the arguments of every command that calls a cluster, by a name such as "get" or "quota set".

    Args:
        options: Flags such as "--timeout=1", each of which is given to the commands that have it.
    """
    commands = [each for each in map(load, NAMES) if {MEMBERS_SETTING, MEMBERS_OR_DIRECTORY_SETTING} & {*each.settings}]
    rows = {}
    for command, parser in make_parsers(commands)[1].items():
        flags = [each for each in options if each.partition("=")[0] in parser._option_string_actions]
        actions = next((each.choices for each in _positionals(parser) if each.choices), [""])
        for action in actions:
            name = f"{command} {action}".strip()
            words = [
                action if each.choices else EXAMPLE_BY_ARGUMENT[each.dest]
                for each in _positionals(parser)
                if each.choices or each.required or each.dest in EXAMPLE_BY_ARGUMENT
            ]
            rows[name] = [command, *words, "--members", members, *flags, *OPTIONS_BY_ROW.get(name, ())]
    return rows


def _positionals(parser: ArgumentParser):
    return [each for each in parser._actions if not each.option_strings]
