"""Runs the `copycat` command as `python -m copycat`."""

import os
import sys

if __name__ == "__main__":
    # If this file is run by its path, Python searches its folder first, where `collections` shadows the standard
    # module.
    if not __package__:
        folder = os.path.dirname(os.path.realpath(__file__))
        sys.path[:] = [place for place in sys.path if os.path.realpath(place) != folder]

    from copycat.cli.main import program

    sys.exit(program())
