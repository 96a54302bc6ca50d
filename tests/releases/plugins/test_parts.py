"""Values that the plug-ins store in parts are read by the previous and by this release, whichever wrote them."""

import subprocess
import sys

import pytest
from tools.release.released import HERE

pytest.importorskip("celery")
pytest.importorskip("django")

PROGRAM = """
import random
import sys

from celery import Celery
from django.conf import settings

settings.configure()
import copycat.celery
from copycat.django import Cache

directory, *steps = sys.argv[1:]
url = f"copycat://{directory}"
patient = {"socket_timeout": 30, "open": {"shared": False}}
cache = Cache(url, {"OPTIONS": {"SOCKET_TIMEOUT": 30, "OPEN": patient["open"]}})
app = Celery("shop", broker=url, backend=url)
app.conf.broker_transport_options = patient
app.conf.result_backend_transport_options = patient


def large(name):
    return "é" + random.Random(name).randbytes(600_000).hex()


def write(name):
    cache.set(name, large(name), None)
    app.send_task("resize", [large(name)], task_id=name)
    app.backend.store_result(name, large(name), "SUCCESS")


def read(name):
    assert cache.get(name) == large(name)
    assert app.AsyncResult(name).get(timeout=30) == large(name)
    with app.connection_for_read() as connection:
        message = connection.default_channel.basic_get("celery", no_ack=True)
        assert message.headers["id"] == name
        assert message.decode()[0] == [large(name)]


for step in steps:
    action, name = step.split()
    {"write": write, "read": read}[action](name)
"""


@pytest.mark.long
def test_cache_entries_messages_and_results_in_parts_pass_between_the_releases(old, tmp_path):
    """Each value is larger than a command may be, so it can only be stored in parts."""
    for release, steps in [(old, ["write old"]), (HERE, ["read old", "write new"]), (old, ["read new"])]:
        command = [sys.executable, "-c", PROGRAM, str(tmp_path / "data"), *steps]
        done = subprocess.run(command, env=release.environment(), capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{steps}: {done.stderr}"
