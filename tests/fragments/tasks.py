"""The rows of the guides to Celery and to cached functions."""

from tests.fragments.rows import Tested

CACHE = "tests/function_cache/test_guide.py"
GUIDE = "tests/celery/test_guide.py"
CHORDS = (
    f"{GUIDE}::test_body_runs_once_if_the_only_worker_is_killed",
    f"{GUIDE}::test_each_chord_ends_once_while_workers_and_leaders_are_killed",
)
KILLED_WORKER = ("tests/celery/test_workers.py::test_all_tasks_complete_when_a_worker_is_killed",)

ROWS = [
    Tested(
        "use-celery/1",
        "no queue starves, and a chord's body is sent once although its sender is killed",
        ("tests/plugins/test_guides.py::test_busy_queue_does_not_starve_another", *CHORDS),
    ),
    Tested(
        "use-celery/2",
        "a revoked task does not run, even after a week and a restart",
        ("tests/plugins/test_guides.py::test_revocation_survives_a_week_and_a_restart",),
    ),
    Tested("use-celery#a-program/1", "the other workers finish every task of a killed worker", KILLED_WORKER),
    Tested("use-celery#a-program/2", "another process gets the result that the page shows", KILLED_WORKER),
    Tested("use-celery#chords/1", "each body runs once, with the results of its whole header", CHORDS),
    Tested(
        "use-celery#settings/1",
        "three hosts are one cluster, which keeps its tasks when one host is killed",
        (f"{GUIDE}::test_hosts_that_are_members_keep_their_tasks_when_one_host_is_killed",),
    ),
    Tested(
        "use-celery#airflow-and-other-programs-without-the-import/1",
        "a program that never imports copycat.celery gets its result",
        (f"{GUIDE}::test_settings_for_airflow_reach_copycat_without_the_import",),
    ),
    Tested(
        "cache-a-function/1",
        "calls that miss together share one computation, and no result outlives its invalidation",
        (
            f"{CACHE}::test_calls_that_miss_together_share_one_computation_even_if_its_process_is_killed",
            f"{CACHE}::test_result_from_before_an_invalidation_is_not_served_even_after_a_takeover",
        ),
    ),
    Tested(
        "examples/with_celery.py",
        "every task completes, and the schedule continues, although a worker is killed",
        (*KILLED_WORKER, "tests/examples/test_production.py::test_every_program_recovers_or_says_what_to_do"),
    ),
]
