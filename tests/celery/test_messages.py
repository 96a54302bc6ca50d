"""Tests of the form in which the broker stores a message."""

from dataclasses import dataclass
from typing import Any

import pytest

from copycat.io.serializer import Serializer

messages = pytest.importorskip("copycat.celery.messages")


@dataclass
class Price:
    cents: int

    def __json__(self):
        return {"cents": self.cents}


def test_header_that_a_queue_would_refuse_is_stored_as_json():
    serializer = Serializer()

    stored = messages.to_stored_message({"headers": {"price": Price(5), "count": 1}}, serializer)

    assert serializer.stored_encoder(Any)(stored)
    assert (stored["headers"], '"cents": 5' in stored[messages.JSON_FIELDS_KEY]) == ({"count": 1}, True)
