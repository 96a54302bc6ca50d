"""The refusal of a numpy scalar names `.item()`, without changing a message that members replicate."""

from typing import Any

import pytest

from copycat.errors import SerializationError
from copycat.io.serializer import Serializer

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["int64", "float64", "bool"])
@pytest.mark.parametrize("hint", [Any, list[float]])
def test_encoder_of_a_handle_names_item(name, hint):
    scalar = getattr(pytest.importorskip("numpy"), name)(1)
    with pytest.raises(SerializationError) as raised:
        Serializer().stored_encoder(hint)([scalar])
    assert str(raised.value) == f"a numpy.{name} cannot be stored: convert it with its `.item()`"


def test_encoders_that_commands_use_name_item_only_in_a_note():
    scalar = pytest.importorskip("numpy").int64(1)
    serializer = Serializer()
    for encode in (serializer.encode_value, serializer.value_encoder(int), serializer.encode_key):
        with pytest.raises(SerializationError, match="int64 cannot be a") as raised:
            encode(scalar)
        assert ".item()" not in str(raised.value)
        assert ".item()" in raised.value.__notes__[0]
