"""The rows of the README, of the guides for web applications, frameworks and deployments, and of their examples."""

import asyncio
import json
import os
from collections import Counter
from itertools import groupby
from types import SimpleNamespace

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedQueue
from tests.fragments.inventory import FRAGMENTS
from tests.fragments.rows import NoInvariant, SameAs, Simulated, Tested
from tests.fragments.simulation import NO_FAULT, define

GUIDE = "use-copycat-in-a-web-application"
FASTAPI = FRAGMENTS[f"{GUIDE}#fastapi/1"].text
ORDERS = ["a", "b", "c"]


async def ticket_sale(run):
    (tickets_class,) = tickets_classes(run.text)

    async def program(process):
        while len(process.printed) < 3:
            await process.execute()

    await run.start(program, 3)
    await run.settle()
    numbers = [number for process in run.processes for _, number in process.printed]
    sold = 100 - await (await run.cc.get("concert", tickets_class)).left()
    assert len(set(numbers)) == len(numbers) == 9
    assert max(numbers) <= sold <= len(numbers) + run.attempt_count - 3  # a failed attempt may have bought a ticket


def tickets_classes(text):
    return [define(text)["Tickets"]]


async def fastapi_site(run):
    pytest.importorskip("fastapi")
    queue = await run.cc.create("orders", DistributedQueue[str])

    async def load(process):
        names = await process.execute()
        names["supervisor"] = SimpleNamespace(opened=lambda: asyncio.sleep(0, process.cc))
        return names

    async def program(process):
        names = await load(process)
        work = asyncio.create_task(names["work"](process.cc))
        try:
            # Each worker gets every order, as when clients repeat their requests, also after the shipment.
            for order in ORDERS * 2:
                await names["place_order"](order)
                while not (await names["show_order"](order))["shipped"] and not work.done():  # noqa: ASYNC110
                    await asyncio.sleep(0.3)
            process.files["has seen all"] = not work.done()
            await work
        finally:
            work.cancel()
            await asyncio.wait([work])

    async def is_all_done():
        have_seen_all = all(process.files.get("has seen all") for process in run.processes)
        return have_seen_all and not await queue.size() and not await queue.taken()

    await run.start(program)
    await run.settle(is_all_done, "every order to be shipped")
    shipments = Counter(order for process in run.processes for _, order in process.printed)
    assert sorted(shipments) == ORDERS
    assert run.fault != NO_FAULT or shipments.total() == len(ORDERS)


async def job_on_one_worker(run):
    workers = []  # of each step of the job

    async def program(process):
        def record(*_, **__):
            workers.append(process.host_name)

        names = await process.execute(os=os, print=record, DistributedLeaderElection=DistributedLeaderElection)
        await names["work"](process.cc)

    await run.start(program, 3)
    await run.settle(lambda: len(workers) >= 3, "the job to begin")
    count = len(workers)
    await run.until(lambda: len(workers) >= count + 4, "the job to continue")
    assert len([*groupby(workers)]) <= (1 if run.fault == NO_FAULT else 2)


async def mirror_for_handlers(run):
    responses = pytest.importorskip("starlette.responses")
    flags = await run.cc.create("flags", DistributedMap[str, bool])

    async def program(process):
        names = await process.execute(
            app=SimpleNamespace(state=SimpleNamespace()),
            DistributedMap=DistributedMap,
            Request=object,
            Response=responses.Response,
            JSONResponse=responses.JSONResponse,
        )
        await names["work"](process.cc)

    async def are_equal():
        answers = [await process.names["show_flags"](None) for process in run.processes if process.names]
        shown = [json.loads(each.body) for each in answers if each.status_code == 200]
        return shown == [dict(await flags.items())] * len(run.processes)

    await run.start(program)
    run.write_concurrently(
        lambda number: flags.put(str(number), True) if number % 3 else flags.discard(str(number - 1))
    )
    await run.settle(are_equal, "the handlers to show the map")


MIRROR = Simulated(
    "web-servers#a-mirror-for-handlers/1", "the handler shows the map, or answers 503", mirror_for_handlers
)
"""This fragment is in the reference, which the table does not cover."""


def here(*names):
    return tuple(f"tests/fragments/test_web.py::{name}" for name in names)


OUTAGES = ("tests/examples/test_production.py::test_every_program_recovers_or_says_what_to_do",)
RELOAD = ("tests/examples/test_production.py::test_new_workers_run_the_new_job_after_sighup",)
FAILOVER = ("tests/process/pages/test_one_worker.py::test_job_runs_on_one_worker_and_fails_over_when_worker_is_killed",)
SITE = here("test_site_of_the_guide_ships_every_order_through_kills_and_a_deployment")
VISITS = here("test_workers_give_no_visit_number_twice_through_kills")
PAUSE = ("tests/plugins/test_guides.py::test_lock_outlasts_a_pause_of_its_holder",)
OPEN = here("test_added_django_settings_keep_the_arguments_of_open")
LIMITS = here("test_processes_share_one_rate_limit")
ONE_WORKER = "one worker at a time does the job, and another takes over"
SHIPPED = "each accepted order is shipped, and only a kill repeats a shipment"
SCHEDULE = "one worker executes each run, and the runs continue after an outage or a reload"

ROWS = [
    NoInvariant("README#install-it/1", "installs the package"),
    SameAs("README#exactly-one-of-us/1", "examples/one_of_us.py"),
    Tested(
        "README#a-lock-and-a-map/1", "no login is lost", here("test_readme_counts_every_login_beside_a_stalled_process")
    ),
    Tested(
        "README#a-queue/1",
        "another process gets the item",
        here("test_readme_queue_keeps_the_item_of_a_killed_process"),
    ),
    Simulated("README#a-replicated-class-of-your-own/1", "no ticket is sold twice", ticket_sale, tickets_classes),
    SameAs("ways-to-run#run-a-cluster-inside-your-programs/1", "examples/member.py"),
    Simulated(
        f"{GUIDE}#fastapi/1",
        "each accepted order is shipped, and a repeated request ships nothing",
        fastapi_site,
        wrong={FASTAPI.replace(", keep_id=3600", ""): NO_FAULT},
    ),
    Tested(f"{GUIDE}#flask/1", SHIPPED, SITE + OUTAGES),
    Tested(f"{GUIDE}#flask/2", "a reload lets the job finish, and loads the new code", SITE + RELOAD),
    Tested(
        f"{GUIDE}#tests/1", "the test passes on its own data", here("test_test_of_the_guide_passes_on_its_own_data")
    ),
    Tested(f"{GUIDE}#django/1", SHIPPED, SITE),
    Simulated("run-on-one-worker#fastapi-starlette-and-others-on-uvicorn/1", ONE_WORKER, job_on_one_worker),
    SameAs("run-on-one-worker#flask-and-others-on-gunicorn/1", "examples/with_gunicorn.py"),
    SameAs("run-a-periodic-job/1", "examples/once_a_night.py"),
    Tested("run-a-periodic-job#fastapi/1", SCHEDULE, OUTAGES + RELOAD),
    Tested("run-a-periodic-job#django/1", SCHEDULE, OUTAGES + RELOAD),
    NoInvariant("run-a-periodic-job#watch-the-jobs/1", "is the output of a command"),
    Tested(
        "use-django/1",
        "an outage is not a miss",
        ("tests/plugins/test_guides.py::test_add_reports_an_outage_instead_of_a_duplicate",),
    ),
    Tested("use-django#a-lock-in-a-view/1", "one request at a time, even during a pause", PAUSE),
    Tested("use-django#jobs-and-commands/1", "runs do not overlap", PAUSE),
    Tested("use-django#jobs-and-commands/2", "the same lock outlasts a pause", PAUSE + OPEN),
    Tested(
        "use-django#locks-made-with-add/1",
        "the keys are in the site's own data, and pages do not evict them",
        ("tests/plugins/test_guides.py::test_cached_pages_do_not_evict_the_keys_of_add", *OPEN),
    ),
    Tested("use-channels/1", "the chat works again after each outage", OUTAGES),
    Tested(
        "limit-rates/1",
        "all workers count the same hits",
        here("test_limiter_gets_only_arguments_of_both_libraries") + LIMITS,
    ),
    NoInvariant("use-the-console/1", "is one flag of a server"),
    NoInvariant("use-the-console#from-another-computer/1", "only reads"),
    Tested(
        "use-the-console#in-a-program/1",
        "only the administrator is admitted, also after an outage",
        ("tests/fragments/test_console.py::test_documented_console_example_admits_only_administrator", *OUTAGES),
    ),
    Tested(
        "change-a-state-machine#rename-or-remove/1",
        "the field keeps its data",
        (
            "tests/machines/edits/test_edit_table.py::test_edit_has_the_outcome_in_its_row",
            "tests/process/pages/test_edited_reload.py::test_reload_with_a_harmful_edit_fails_with_advice_and_keeps_the_data",
        ),
    ),
    Tested(
        "change-a-state-machine#write-a-new-version/1",
        "no result changes while members are killed and replaced",
        (
            "tests/machines/edits/test_versions.py::test_guides_bank_keeps_its_data_from_version_1_to_3_and_without_the_old_code",
        ),
    ),
    NoInvariant("change-a-state-machine#test-it/1", "is a unit test without a cluster"),
    NoInvariant("change-a-state-machine#test-it/2", "only reads a copy of a directory"),
    NoInvariant("runbooks/1", "only reads"),
    Tested("examples/one_of_us.py", ONE_WORKER, FAILOVER + OUTAGES),
    Tested(
        "examples/member.py", "the job outlasts any member", here("test_members_report_through_kills_of_one_and_all")
    ),
    Tested(
        "examples/once_a_night.py",
        "an interrupted run is repeated, and a finished run is not",
        (
            *here("test_nightly_run_is_repeated_only_if_it_was_interrupted"),
            "tests/project/test_docs.py::test_nightly_job_example_runs_once_across_leader_change",
            *OUTAGES,
        ),
    ),
    Tested("examples/shop.py", SHIPPED, SITE + OUTAGES),
    Tested(
        "examples/with_apscheduler.py",
        ONE_WORKER,
        here("test_scheduler_leads_until_its_job_has_returned") + FAILOVER + OUTAGES,
    ),
    Tested("examples/with_channels.py", "the chat works again after each outage", OUTAGES),
    Tested("examples/with_django.py", f"no visit number is given twice; {ONE_WORKER}", VISITS + FAILOVER + OUTAGES),
    Tested("examples/with_django_cache.py", "no visit number is given twice", VISITS + OUTAGES),
    Tested(
        "examples/with_flask.py",
        "only the latest code does the job",
        (
            "tests/process/pages/test_reloaders.py::test_edited_job_runs_after_reload_and_never_in_reloader_parent",
            *OUTAGES,
        ),
    ),
    Tested("examples/with_gunicorn.py", ONE_WORKER, FAILOVER + OUTAGES + RELOAD),
    Tested("examples/with_limits.py", "all processes together get ten hits", LIMITS),
    Tested(
        "examples/with_members.py",
        "no acknowledged write is lost in a deployment",
        ("tests/examples/test_members.py::test_deployments_add_a_class_and_a_method_while_a_quorum_takes_writes",),
    ),
    Tested("examples/with_uvicorn.py", ONE_WORKER, FAILOVER + OUTAGES + RELOAD),
]
