"""Tests of parsing, formatting and validating addresses."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from copycat.errors import ConfigurationError
from copycat.util.address import Address


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("localhost:5001", Address("localhost", 5001)),
        (" h1:0 ", Address("h1", 0)),
        ("127.0.0.1:65535", Address("127.0.0.1", 65535)),
        ("[::1]:5001", Address("::1", 5001)),
    ],
)
def test_address_round_trips_through_parse_and_str(text: str, address: Address) -> None:
    assert Address.parse(text) == address
    assert str(address) == text.strip()


@pytest.mark.parametrize(
    "text", ["", "h", "h:", ":1", "h:x", "h:-1", "h:65536", "::1:5", "[::1]", "h:1:2", "a b:1", "h:\u0661", "h/:1"]
)
def test_invalid_address_raises_configuration_error(text: str) -> None:
    with pytest.raises(ConfigurationError):
        Address.parse(text)


@pytest.mark.long
@given(st.text())
def test_arbitrary_text_parses_or_raises_configuration_error(text: str) -> None:
    try:
        assert Address.parse(str(Address.parse(text))) == Address.parse(text)
    except ConfigurationError:
        pass


def test_port_must_be_an_integer_in_range() -> None:
    for port in (-1, 65_536, True):
        with pytest.raises(ConfigurationError):
            Address("h", port)


def test_loopback_is_detected_without_a_dns_lookup() -> None:
    assert all(Address(host, 1).is_loopback for host in ("localhost", "LocalHost.", "127.9.9.9", "::1"))
    assert not any(Address(host, 1).is_loopback for host in ("h1", "0.0.0.0", "::", "10.0.0.1", "localhost.evil"))
