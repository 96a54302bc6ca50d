"""The classes that `--resources` names."""

from copycat.cli.command import resources_of

__all__ = ["resources_of"]
