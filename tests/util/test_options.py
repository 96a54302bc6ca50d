"""Tests of builders, which accept the options of the class or function that they call."""

import pytest

from copycat.errors import ConfigurationError
from copycat.util.options import Buildable, Builder


class Server(Buildable):
    def __init__(self, name: str, *, port: int = 1, host: str = "h") -> None:
        self.facts = (name, port, host)


def test_builder_sets_options_and_is_reusable() -> None:
    builder = Server.builder("a").set(port=2).set(host="x", port=3)
    assert builder.build().facts == ("a", 3, "x")
    assert builder.build() is not builder.build()


def test_unknown_option_error_lists_the_valid_options() -> None:
    with pytest.raises(ConfigurationError, match=r"Server has no option prot; it takes name, port, host"):
        Server.builder("a").set(prot=1)


def test_missing_or_duplicate_argument_raises_configuration_error() -> None:
    with pytest.raises(ConfigurationError, match="missing a required argument: 'name'"):
        Server.builder().build()
    with pytest.raises(ConfigurationError, match="multiple values"):
        Server.builder("a").set(name="b").build()


def test_builder_passes_any_option_to_a_factory_with_kwargs() -> None:
    def collect(**options: int) -> dict[str, int]:
        return options

    assert Builder(collect).set(x=1).build() == {"x": 1}
