"""Runs the programs of the README and of the web guides as real processes, and kills or pauses them."""

import json
import os
import re
import signal
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from copycat import blocking
from copycat.errors import LockTimeoutError
from copycat.testing.processes import free_ports
from tests.examples.production import eventually, request
from tests.examples.programs import GUNICORN, UVICORN, printed
from tests.fragments.programs import replace, text_of
from tests.fragments.simulation import FAULTS, run_scenario
from tests.fragments.web import FASTAPI, GUIDE, MIRROR
from tests.support.certificates import Certificates

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long, pytest.mark.timeout(600)]


# -- the guide ---------------------------------------------------------------------------------------------------------

FLASK = text_of(f"{GUIDE}#flask/1")
HOOKS = text_of(f"{GUIDE}#flask/2")
DJANGO_PROJECT = """
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse, JsonResponse
from django.urls import path

import copycat, shop

async def order(request, order):
    try:
        if request.method == "GET":
            return JsonResponse(await shop.show_order(order))
        await shop.place_order(order)
        return HttpResponse(status=202)
    except copycat.CopycatError:
        return HttpResponse(status=503)

middleware = ["django.middleware.common.CommonMiddleware"]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], MIDDLEWARE=middleware)
urlpatterns = [path("orders/<order>", order)]
application = get_asgi_application()
"""
SITES = {
    "flask": (f"{GUNICORN} shop:app", {"shop.py": FLASK, "gunicorn.conf.py": HOOKS}),
    "fastapi": (f"{UVICORN} shop:app", {"shop.py": FASTAPI}),
    "django": (
        f"{UVICORN} asgi:application",
        {"shop.py": FASTAPI, "asgi.py": DJANGO_PROJECT + text_of(f"{GUIDE}#django/1")},
    ),
    "example": (f"{UVICORN} shop:app", {"shop.py": text_of("examples/shop.py")}),
}
CARRIER = """
import asyncio, os, time

def call_carrier(order):
    os.write(1, f"release {RELEASE}, worker {os.getpid()} ships {order}\\n".encode())
    while os.path.exists(f"hold {order}"):
        time.sleep(0.05)
"""


def with_carrier(source, release):
    """Let the job call a carrier that reports the release, and takes as long as the file `hold ORDER` exists."""
    call = "await asyncio.to_thread(call_carrier, {})" if "async def" in source else "call_carrier({})"
    source, edits = re.subn(
        r'(?:print|log.info)\("shipping.*?", (job[.\w]+).*', lambda line: call.format(line[1]), source
    )
    assert edits == 1
    return f"RELEASE = {release}{CARRIER}{source}"


@pytest.mark.nightly
@pytest.mark.parametrize("name", SITES)
def test_site_of_the_guide_ships_every_order_through_kills_and_a_deployment(name, home, start):
    for package in ("django", "fastapi", "flask", "gunicorn", "uvicorn"):
        pytest.importorskip(package)
    command, files = SITES[name]
    for file, text in files.items():
        (home / file).write_text(with_carrier(text, 1) if file == "shop.py" else text)
    (port,) = free_ports(1)
    arguments = command.format(port=port).split()
    orders = []

    def post(order):
        return request(port, "/orders" if name == "example" else f"/orders/{order}", {"id": order, "quantity": 1})[0]

    def begin_shipment(server, order):
        """Return the worker that is shipping the order."""
        (home / f"hold {order}").touch()
        orders.append(order)
        assert eventually(lambda: post(order) == 202), server.output
        return int(server.wait_for(rf"worker (\d+) ships {order}\n")[1])

    def finish_shipment(order):
        (home / f"hold {order}").unlink()

    with blocking.open(home / "shop-data"):  # not shared, so the site begins in an outage
        first = start(*arguments)
        assert eventually(lambda: post("refused") == 503), first.output

    os.kill(begin_shipment(first, "killed"), signal.SIGKILL)
    first.wait_for(r"(?s)ships killed\n.*ships killed\n")
    finish_shipment("killed")

    begin_shipment(first, "deployed")
    (home / "shop.py").write_text(with_carrier(files["shop.py"], 2))
    seen = len(first.output)
    first.process.send_signal(signal.SIGHUP)
    assert eventually(lambda: re.search("Booting worker|Shutting down", first.output[seen:])), first.output
    finish_shipment("deployed")
    while "release 2" not in first.output:
        begin_shipment(first, f"new-{len(orders)}")
        finish_shipment(orders[-1])

    begin_shipment(first, "restarted")
    first.kill()
    second = start(*arguments)
    second.wait_for("ships restarted")
    finish_shipment("restarted")

    assert eventually(lambda: all(post(order) == 202 for order in orders)), second.output
    with blocking.open(home / "shop-data", shared=True) as cc:
        cc.get("orders", blocking.DistributedQueue).join(timeout=300)
        assert sorted(cc.get("shipped", blocking.DistributedMap).keys()) == sorted(orders)
    if name != "example":
        assert eventually(lambda: request(port, "/orders/killed")[0] == 200)
        assert json.loads(request(port, "/orders/killed")[1]) == {"shipped": True}
    shipments = Counter(re.findall(r"ships (.+)", first.output + second.output))
    assert [shipments[order] for order in ("killed", "deployed", "restarted")] == [2, 1, 2], first.output


def test_test_of_the_guide_passes_on_its_own_data(home, start):
    pytest.importorskip("flask")
    (home / "shop.py").write_text(FLASK)
    (home / "test_shop.py").write_text(text_of(f"{GUIDE}#tests/1"))

    tests = start("-m", "pytest", "-q", "test_shop.py")

    assert tests.process.wait() == 0, tests.output
    assert not (home / "shop-data").exists()


FIRST_READ = """
import shop
if hasattr(shop.app, "test_client"):
    with shop.supervisor:
        print(shop.app.test_client().get("/orders/7").json)
else:
    async def main():
        async with shop.supervisor:
            print(await shop.show_order("7"))
    import asyncio; asyncio.run(main())
"""


@pytest.mark.parametrize("source", [FLASK, FASTAPI], ids=["flask", "fastapi"])
def test_new_site_answers_a_read_that_arrives_before_work_begins(source, home, start):
    pytest.importorskip("flask" if source is FLASK else "fastapi")
    (home / "shop.py").write_text(replace(source, ", work=work", ""))

    site = start("-c", FIRST_READ)

    site.wait_for("{'shipped': False}")


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("fault", FAULTS)
def test_handler_shows_the_mirrored_map_after_fault(fault):
    text = printed("reference/web-servers.md", ".mirror(")

    run_scenario(MIRROR, text, fault, step=run_scenario(MIRROR, text) // 2)


# -- the README --------------------------------------------------------------------------------------------------------


@pytest.mark.nightly
def test_readme_counts_every_login_beside_a_stalled_process(home, start):
    source = text_of("README#a-lock-and-a-map/1")
    stalls = replace(source, '"ann"] += 1', '"ann"] += stall()')
    stall = """
import os, signal

def stall():
    print("has read", flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)
    return 1
"""
    with blocking.open(home / "data", shared=True) as cc:
        stalled = start("-c", stall + stalls)
        stalled.wait_for("has read")
        others = [start("-c", source) for _ in range(3)]
        with pytest.raises(subprocess.TimeoutExpired):
            others[0].process.wait(8)  # longer than a session's timeout
        stalled.process.send_signal(signal.SIGCONT)

        assert [each.process.wait() for each in (stalled, *others)] == [0] * 4
        assert stalled.wait_for(r"login (\d+)")[1] == "1"
        assert sorted(each.wait_for(r"login (\d+)")[1] for each in others) == ["2", "3", "4"]
        assert cc.get("logins", blocking.DistributedMap[str, int]).get("ann") == 4


def test_readme_queue_keeps_the_item_of_a_killed_process(start):
    source = text_of("README#a-queue/1")
    first = start("-c", replace(source, "job.item)", "job.item, flush=True); input()"))
    first.wait_for("sending")
    second = start("-c", replace(source, 'mail.put("Dear Ann")', ""))

    first.kill()

    second.wait_for("sending Dear Ann")


# -- jobs --------------------------------------------------------------------------------------------------------------


@pytest.mark.nightly
def test_members_report_through_kills_of_one_and_all(home, start):
    source = text_of("examples/member.py")
    certificates = Certificates(home)
    for number, (member, port) in enumerate(zip("abc", free_ports(3), strict=True), 1):
        certificates.member(member)
        source = replace(source, f"h{number}:5001", f"127.0.0.1:{port}")

    def wait_for_report(programs):
        assert eventually(lambda: any("report\n" in each.output for each in programs)), programs[0].output
        return next(each for each in programs if "report\n" in each.output)

    members = [start("-c", source, member) for member in "abc"]
    leader = wait_for_report(members)
    leader.kill()
    wait_for_report([each for each in members if each is not leader])
    for each in members:
        each.kill()
    wait_for_report([start("-c", source, member) for member in "ab"])


@pytest.mark.nightly
def test_nightly_run_is_repeated_only_if_it_was_interrupted(home, start):
    source = text_of("examples/once_a_night.py")
    source = replace(source, "run.scheduled_at.date(), flush=True)", "run.scheduled_at, flush=True); sys.stdin.read()")
    source = "import sys\n" + replace(source, "0 3 * * *", "0 3 29 2 *")  # so that no scheduled run interferes
    with blocking.open(home / "shop-data", shared=True) as cc:
        record = cc.create("billing/last-run", blocking.DistributedAtomicValue)
        first = start("-c", source)
        record.wait_for(bool, timeout=300)
        assert cc.trigger_periodic("billing")
        run = first.wait_for("invoices of .+\n")[0]
        second = start("-c", source)
        first.kill()
        assert second.wait_for("invoices of .+\n")[0] == run
        second.resume()
        record.wait_for(lambda job: job["last_run"], timeout=300)
        second.kill()

        third = start("-c", source)
        assert cc.trigger_periodic("billing")
        assert third.wait_for("invoices of .+\n")[0] != run


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("has_finally", [True, False])
def test_scheduler_leads_until_its_job_has_returned(has_finally, home, start):
    pytest.importorskip("apscheduler")
    source = replace(text_of("examples/with_apscheduler.py"), "flush=True)", "flush=True); sys.stdin.read()")
    if not has_finally:
        source = replace(source, "    finally:", "    except ZeroDivisionError:\n        pass\n    else:")
    with blocking.open(home / "shop-data", shared=True) as cc:
        scheduler = start(
            "-c", f"import signal, sys\nsignal.signal(signal.SIGINT, signal.default_int_handler)\n{source}"
        )
        scheduler.wait_for("works")
        election = cc.get("scheduler", blocking.DistributedLeaderElection)

        scheduler.process.send_signal(signal.SIGINT)

        if has_finally:
            with pytest.raises(LockTimeoutError), election.lead(timeout=1):
                pass
            scheduler.resume()
        with election.lead(timeout=30):
            pass


# -- Django and limits -------------------------------------------------------------------------------------------------


@pytest.mark.nightly
@pytest.mark.parametrize("example", ["with_django", "with_django_cache"])
def test_workers_give_no_visit_number_twice_through_kills(example, home, start):
    pytest.importorskip("django")
    pytest.importorskip("gunicorn")
    (home / "site_.py").write_text(text_of(f"examples/{example}.py"))
    (port,) = free_ports(1)
    numbers = []

    def visit(_):
        status, body = request(port, "/")
        if status == 200:
            numbers.append(int(re.findall(rb"\d+", body)[-1]))
        return status == 200

    for _ in range(2):
        server = start(*GUNICORN.format(port=port).split(), "site_:application")
        assert eventually(lambda: visit(0)), server.output
        with ThreadPoolExecutor(3) as threads:
            visits = threads.map(visit, range(60))
            next(visits)
            os.kill(int(server.wait_for(r"Booting worker with pid: (\d+)")[1]), signal.SIGKILL)
        assert eventually(lambda: visit(0)), server.output
        server.kill()

    assert len(set(numbers)) == len(numbers) > 4


@pytest.mark.parametrize(("key", "alias"), [("jobs-and-commands/2", "default"), ("locks-made-with-add/1", "once")])
def test_added_django_settings_keep_the_arguments_of_open(key, alias):
    arguments = {"namespace": "shop", "tls": "shop.pem"}
    exec(text_of("use-django/1"), settings := {})
    settings["CACHES"]["default"]["OPTIONS"] = {"OPEN": dict(arguments)}

    exec(text_of(f"use-django#{key}"), settings)

    assert settings["CACHES"][alias]["OPTIONS"].get("OPEN", {}).items() >= arguments.items()


def test_limiter_gets_only_arguments_of_both_libraries():
    limits = pytest.importorskip("limits.storage")

    def limiter(key_func, *, storage_uri):  # flask-limiter also takes `app`, but slowapi does not
        return limits.SCHEMES[storage_uri.partition(":")[0]]

    exec(text_of("limit-rates/1"), names := {"Limiter": limiter, "key_func": None, "app": None})

    assert names["limiter"].__module__ == "copycat.limits"


@pytest.mark.nightly
def test_processes_share_one_rate_limit(home, start):
    pytest.importorskip("limits")
    (home / "limited.py").write_text(replace(text_of("examples/with_limits.py"), "10/minute", "10/day"))

    def count_hits(processes):
        programs = [start("limited.py") for _ in range(processes)]
        return sum(each.wait_for(r"\[(True|False).*\]")[0].count("True") for each in programs)

    assert [count_hits(3), count_hits(1)] == [10, 0]
