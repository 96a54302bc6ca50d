"""Reads `__renamed__`, by which a user's class says what has become of the names in its stored data.

A stored name never changes. With `__renamed__ = {"cents": "amount"}`, the field `amount` is written and read as
`cents`, so releases from before and after the rename exchange the same bytes. None in place of a new name means that
the data is dropped on purpose.
"""

from collections.abc import Collection

from copycat.errors import ConfigurationError


def declared_renames(cls: type) -> dict[str, str | None]:
    """Return the present name, or None, for each stored name that a class or its bases declare."""
    return {old: new for base in reversed(cls.__mro__) for old, new in vars(base).get("__renamed__", {}).items()}


def former_names(cls: type, names: Collection[str]) -> dict[str, str]:
    """Return the stored name of each of `names` that was renamed.

    Raises:
        ConfigurationError: If the declaration does not fit `names`, which are all that the class has.
    """
    found: dict[str, str] = {}
    for old, new in declared_renames(cls).items():
        where = f"{cls.__name__}.__renamed__ maps {old!r} to {new!r}"
        if new is not None and new not in names:
            raise ConfigurationError(f'{where}, which the class lacks: write {{"first name": "present name"}}')
        if old in names:
            raise ConfigurationError(f"{where}, but the class has {old!r}: a stored name cannot be used again")
        if new is not None and found.setdefault(new, old) != old:
            raise ConfigurationError(f"{where}, and {found[new]!r}, too: keep only the first name")
    return found
