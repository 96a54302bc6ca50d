"""Runs the page for the first hour, and the resources' blocking examples, as real processes that are killed."""

import re
import shlex
import signal
from textwrap import indent

import pytest

from copycat import blocking
from tests.fragments.inventory import DOCS
from tests.fragments.programs import replace, text_of

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long, pytest.mark.timeout(600)]

OPEN = text_of("first-hour#open-a-directory/1")
STOCK, CARTS, SALE = (text_of(f"first-hour#a-map/{number}") for number in (1, 2, 3))
REPORT = text_of("first-hour#a-lock/1")
ORDER, WORKER, COUNT = (text_of(f"first-hour#a-queue/{number}") for number in (1, 2, 3))
Numbers = blocking.DistributedMap[str, int]


def inside_block(*fragments):
    return OPEN + indent("".join(fragments), "    ")


def finish(program):
    assert program.process.wait() == 0, program.output
    return program.output


def test_no_visit_has_the_number_of_another(start):
    programs = [start("-c", OPEN) for _ in range(3)]

    assert sorted(re.search(r"visit (\d+)", finish(each))[1] for each in programs) == ["1", "2", "3"]


def test_examples_run_in_order_twice_and_are_restored(home, start):
    for _ in range(2):
        finish(start("-c", inside_block(STOCK, CARTS, SALE, REPORT, ORDER)))
    backup, check, restore = (
        [word.replace("~", str(home)) for word in shlex.split(command)]
        for command in re.findall(r"(?:^|`)copycat ([^`\n]+)", (DOCS / "first-hour.md").read_text("utf-8"), re.M)
    )

    finish(start("-m", "copycat", *backup))
    finish(start("-m", "copycat", *check))
    (home / "shop-data").rename(home / "old-data")
    finish(start("-m", "copycat", *restore))

    assert (home / "report.txt").read_text() == "apples: 98\napples: 96\n"
    with blocking.open(home / "shop-data", shared=True) as cc:
        assert cc.get("stock", Numbers).get("apples") == 96
        assert cc.get("orders", blocking.DistributedQueue[str]).size() == 1


def test_no_sale_or_cart_is_lost_when_a_process_is_killed(home, start):
    stock = replace(STOCK, 'stock.add("apples", -1)\n', "")
    rounds = "for _ in range(40):\n" + indent(CARTS + SALE + "print('round', flush=True)\n", "    ")
    killed = start("-c", inside_block(stock, rounds, "input()\n"))
    others = [start("-c", inside_block(stock, rounds)) for _ in range(2)]
    killed.wait_for("round")
    killed.kill()

    outputs = killed.output + "".join(map(finish, others))

    with blocking.open(home / "shop-data", shared=True) as cc:
        left, sold = (cc.get(path, Numbers).get("apples") for path in ("stock", "sold"))
        cart = cc.get("carts", blocking.DistributedMap[str, list[str]]).get("ann")
    assert left >= 0
    assert left + sold == 100
    assert sold - outputs.count("True") in (0, 1)  # the killed process may not have printed its last sale
    assert len(cart) - outputs.count("round") in (0, 1)


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("key", ["first-hour#a-lock/1", "lock/1", "election/1", "queue/1"])
def test_next_process_enters_only_after_the_holder_is_killed(key, start):
    source = inside_block(STOCK, REPORT) if key.startswith("first-hour") else text_of(key)
    before, _, after = source.rpartition("print(")
    source = f"{before}print('inside', flush=True); input(); print({after}"
    holder = start("-c", source)
    holder.wait_for("inside")
    waiter = start(
        "-c", source.replace('mail.put("Dear Ann")', "").replace("as cc:", "as cc:\n    print('open', flush=True)")
    )
    waiter.wait_for("open")
    finish(start("-c", OPEN))  # the waiter has as long as a whole program takes

    assert "inside" not in waiter.output
    holder.kill()
    waiter.wait_for("inside")


def test_worker_finishes_its_job_at_sigterm_and_a_killed_workers_job_is_repeated(home, start):
    source = replace(WORKER, "flush=True)", "flush=True); sys.stdin.read(); print('shipped', flush=True)")
    source = replace(source, "shutdown_timeout=20", "shutdown_timeout=500")
    finish(start("-c", inside_block(ORDER)))
    killed = start("-c", source)
    killed.wait_for("shipping order 7")
    killed.kill()
    stopped = start("-c", source)
    stopped.wait_for("shipping order 7")

    stopped.process.send_signal(signal.SIGTERM)
    stopped.resume()

    assert "shipped" in finish(stopped)
    with blocking.open(home / "shop-data", shared=True) as cc:
        cc.get("orders", blocking.DistributedQueue[str]).join(timeout=60)


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("line", ["cc.transaction(record)", "t.use(orders).done(job)"])
def test_item_counts_once_wherever_its_worker_is_killed(line, home, start):
    sold = SALE.partition("\n")[0] + "\n"
    pauses = replace(COUNT, line, f"{line}; print('paused', flush=True); input()")
    killed = start("-c", inside_block(sold, ORDER, pauses, "orders.run(count)\n"))
    killed.wait_for("paused")
    killed.kill()

    start("-c", inside_block(sold, ORDER, COUNT, "orders.run(count)\n"))

    with blocking.open(home / "shop-data", shared=True) as cc:
        cc.get("orders", blocking.DistributedQueue[str]).join(timeout=300)
        assert cc.get("sold", Numbers).get("order 7") == 1


def test_both_periodic_jobs_continue_after_their_worker_is_killed(start):
    jobs = re.sub(r"every=\d+", "every=1", text_of("first-hour#periodic-jobs/1"))
    killed = start("-c", inside_block(jobs))
    for line in ("cleaning", "refreshing"):
        killed.wait_for(line)
    successor = start("-c", inside_block(jobs))

    killed.kill()

    for line in ("cleaning", "refreshing"):
        successor.wait_for(line)


def test_updated_entry_of_the_blocking_example_still_expires(home, start):
    assert "apples 3\npears 6\n" in finish(start("-c", text_of("map/1")))

    with blocking.open(home / "data", shared=True) as cc:
        stock = cc.get("stock", Numbers)
        assert stock.ttl("apples") is None
        assert 0 < stock.ttl("pears") <= 3600
