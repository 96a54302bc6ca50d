import logging

import pytest


@pytest.fixture(autouse=True, scope="module")
def _disable_logging():
    """pytest keeps the log of all examples. In a long run it takes gigabytes, and `judge` would count its growth."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)
