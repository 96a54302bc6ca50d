"""`copycat completion`: prints a shell script that completes subcommands and their flags."""

from argparse import ArgumentParser, Namespace
from collections.abc import Mapping, Sequence

from copycat.cli.command import Argument, Subcommand

EPILOG = """\
example: copycat completion bash >> ~/.bashrc
         copycat completion zsh >> ~/.zshrc
         copycat completion fish > ~/.config/fish/completions/copycat.fish

exit status: 0 success; 2 usage error.
"""

ZSH_PREAMBLE = "autoload -U +X compinit && compinit; autoload -U +X bashcompinit && bashcompinit"
"""The commands that let zsh use a bash completion script."""

BASH_TEMPLATE = """\
_copycat() {{
    local words
    case $COMP_CWORD:${{COMP_WORDS[1]}} in
        1:*) words="{commands}" ;;
{cases}
    esac
    COMPREPLY=($(compgen -W "$words" -- "${{COMP_WORDS[COMP_CWORD]}}"))
}}
complete -o default -F _copycat copycat"""


def completion_words(parser: ArgumentParser) -> list[str]:
    """Return a subcommand's long flags, and the choices of its positional arguments."""
    words: list[str] = []
    for action in parser._actions:  # argparse has no public API for this
        if action.help != "==SUPPRESS==":
            words += [each for each in action.option_strings if each.startswith("--")]
            words += [] if action.option_strings else map(str, action.choices or ())
    return words


def bash_script(words: Mapping[str, Sequence[str]]) -> str:
    """Return the completion script for bash."""
    cases = "\n".join(f'        *:{name}) words="{" ".join(some)}" ;;' for name, some in words.items())
    return BASH_TEMPLATE.format(commands=" ".join(words), cases=cases)


def fish_script(words: Mapping[str, Sequence[str]]) -> str:
    """Return the completion script for fish."""
    lines = [f"complete -c copycat -n __fish_use_subcommand -f -a '{' '.join(words)}'"]
    for name, some in words.items():
        lines.append(f"complete -c copycat -n '__fish_seen_subcommand_from {name}' -a '{' '.join(some)}'")
    return "\n".join(lines)


@Subcommand(
    summary="print a shell completion script",
    epilog=EPILOG,
    arguments=(Argument("shell", choices=("bash", "zsh", "fish"), help="the shell to generate the script for"),),
)
def completion(options: Namespace) -> int:
    """Print the completion script for the chosen shell."""
    from copycat.cli.main import NAMES, load, make_parsers

    listed = [command for command in map(load, NAMES) if command.summary]
    words = {name: completion_words(parser) for name, parser in make_parsers(listed)[1].items()}
    print(
        {"bash": bash_script, "zsh": lambda words: f"{ZSH_PREAMBLE}\n{bash_script(words)}", "fish": fish_script}[
            options.shell
        ](words)
    )
    return 0
