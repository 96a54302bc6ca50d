"""The rows of the pages about the shell and about etcd's clients."""

from tests.fragments.rows import NoInvariant, Tested

SHELL = "tests/fragments/test_shell.py::test_"
WITHOUT_MAJORITY = f"{SHELL}without_a_majority_the_stale_read_works_and_the_write_reports_no_answer"
LEASES = "tests/etcd/test_lease_restarts.py::test_holder_that_keeps_renewing_through_the_gateway_keeps_its_lock"

ROWS = [
    NoInvariant("use-the-shell/1", "it sets two variables, and calls nothing"),
    NoInvariant(
        "use-the-shell/2", "single commands at a prompt, whose output tests/project/test_shell_commands.py compares"
    ),
    Tested(
        "use-the-shell#in-scripts/1",
        "the script uses the stored values, or the default for a missing key, or else fails",
        (
            f"{SHELL}script_uses_its_default_only_for_a_missing_key",
            f"{SHELL}script_fails_instead_of_listing_no_users",
            f"{SHELL}scripts_read_stored_values_beside_a_writer_and_through_a_fault",
        ),
    ),
    Tested(
        "use-the-shell#run-a-program-on-one-host-at-a-time/1",
        "each host runs the program, and no two runs overlap",
        (
            f"{SHELL}hosts_run_the_locked_program_one_after_another",
            "tests/cli/lock/test_lock.py::test_program_is_terminated_before_another_host_acquires_the_lock",
        ),
    ),
    Tested(
        "use-the-shell#run-a-program-on-one-host-at-a-time/2",
        "in cron's environment, the job runs on one host only",
        (f"{SHELL}crontab_runs_the_job_on_one_host_only",),
    ),
    NoInvariant("use-the-shell#run-a-program-on-one-host-at-a-time/3", "it shows a listing, and changes nothing"),
    Tested("use-the-shell#look-without-a-leader/1", "the read works without a majority", (WITHOUT_MAJORITY,)),
    Tested(
        "use-the-shell#tell-a-refusal-from-an-outage/1",
        "the script names the kind of failure, and does not continue as if it had written",
        (WITHOUT_MAJORITY, "tests/cli/test_exit_statuses.py::test_documented_script_tells_a_refusal_from_an_outage"),
    ),
    NoInvariant("etcd/1", "a first try at a prompt, with one member and two unconditional writes"),
    Tested(
        "etcd#in-a-service-of-your-own/1",
        "the service answers etcd's clients, and keeps their keys through a kill",
        ("tests/etcd/test_page.py::test_documented_etcd_service_keeps_its_keys_through_a_kill",),
    ),
    Tested(
        "etcd#tooz/1",
        "each worker counts as a member, and a running worker keeps its lock",
        ("tests/etcd/test_judges.py::test_documented_tooz_worker_example_runs", LEASES),
    ),
    NoInvariant("etcd#tooz/2", "a setting of another product, with the URL of the previous fragment"),
]
