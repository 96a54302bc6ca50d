"""The rows of the page for the first hour, and of the resources' blocking examples."""

from tests.fragments.rows import Tested


def row(key, invariant, test):
    return Tested(key, invariant, (f"tests/fragments/test_first_hour.py::test_{test}",))


SHOP = "no_sale_or_cart_is_lost_when_a_process_is_killed"
WORKER = "worker_finishes_its_job_at_sigterm_and_a_killed_workers_job_is_repeated"
ONE_AT_A_TIME = "next_process_enters_only_after_the_holder_is_killed"

ROWS = [
    row("first-hour#open-a-directory/1", "no number is printed twice", "no_visit_has_the_number_of_another"),
    row("first-hour#a-map/1", "a later start resets nothing", "examples_run_in_order_twice_and_are_restored"),
    row("first-hour#a-map/2", "no update is lost", SHOP),
    row("first-hour#a-map/3", "each apple is in the stock or is sold", SHOP),
    row("first-hour#a-lock/1", "one process at a time is inside", ONE_AT_A_TIME),
    row("first-hour#a-queue/1", "a repeated put adds no item", "examples_run_in_order_twice_and_are_restored"),
    row("first-hour#a-queue/2", "each order is shipped, and twice only after a kill", WORKER),
    row("first-hour#a-queue/3", "each item counts once", "item_counts_once_wherever_its_worker_is_killed"),
    row("first-hour#periodic-jobs/1", "both jobs run", "both_periodic_jobs_continue_after_their_worker_is_killed"),
    row("first-hour#back-up/1", "the backup restores the data", "examples_run_in_order_twice_and_are_restored"),
    row("lock/1", "one process at a time is inside", ONE_AT_A_TIME),
    row("election/1", "one process at a time leads", ONE_AT_A_TIME),
    row("queue/1", "the item of a killed worker goes to another", ONE_AT_A_TIME),
    row("map/1", "the updated entry still expires", "updated_entry_of_the_blocking_example_still_expires"),
]
