"""The rows of the operators' pages."""

from collections import Counter

from copycat.atomic import DistributedCounter
from tests.fragments.checks import printed
from tests.fragments.rows import NoInvariant, Simulated, Tested
from tests.fragments.simulation import LOST_SESSION, NO_FAULT, RESTART_OF_MEMBERS

OPERATIONS = "tests/fragments/test_operations.py::test_"
BACKUP_UNDER_LOAD = f"{OPERATIONS}backup_has_every_write_that_was_acknowledged_before_it"
FAILED_BACKUP = f"{OPERATIONS}failed_backup_or_restore_destroys_nothing_and_the_check_finds_damage"
MEMBERS = f"{OPERATIONS}changes_of_members_lose_no_write_and_can_be_repeated"
SECRET = f"{OPERATIONS}change_of_the_secret_keeps_the_certificates_of_the_other_pods"
RESTORE = "tests/operations/test_procedures.py::test_backup_and_restore"
MAJORITY_LOST = "tests/operations/test_incidents.py::test_majority_lost_and_the_lost_hosts_return"
MANIFESTS = "tests/deploy/test_manifests.py::test_"
KUSTOMIZATION = f"{MANIFESTS}documented_kustomization_scales_from_three_to_five_members"
KUBERNETES_RESTORE = (
    "tests/deploy/test_kubernetes_restore.py::test_documented_commands_restore_onto_used_and_new_volumes"
)
FAILOVER = "tests/etcd/test_judges.py::test_patroni_fails_over_postgresql_when_the_primary_host_is_lost"

INSTALLS = "it installs files on one host, once, and calls no cluster"
STARTS_A_SERVER = "it starts one server with its settings; the simulator tests servers under faults"
READS_STATUS = "it only reads the members' status"


async def count_visits(run):
    visits = await run.cc.create("visits", DistributedCounter)
    run.write_concurrently(lambda _: visits.add(), count=3)
    processes = await run.start(lambda process: process.execute(), count=3)
    await run.settle()

    numbers = [number for (number,) in printed(run, "visit")]
    assert len(set(numbers)) == len(numbers) >= len(processes)
    assert max(numbers) <= await visits.get()
    assert 6 + len(numbers) <= await visits.get() <= 6 + run.attempt_count


async def report_health(run):
    checks = Counter()

    async def program(process):
        while True:
            ready = (await process.execute())["health"].ready
            checks[process.number] = checks[process.number] + 1 if ready else 0
            await process.work(0.5)

    first, _ = await run.start(program)
    await run.settle(lambda: checks[0] >= 3, "three good checks in a row")

    assert not first.failures, "the check raised an error in place of a report"
    assert all(why_not for why_not, _ in first.printed)
    if run.fault == NO_FAULT:
        assert not first.printed
    elif run.fault in (LOST_SESSION, RESTART_OF_MEMBERS):
        assert first.printed, "the outage was not reported"


def backups():
    page = "back-up-and-restore"
    return [
        Tested(
            f"{page}/1", "the file has each earlier write, or no file is harmed", (BACKUP_UNDER_LOAD, FAILED_BACKUP)
        ),
        Tested(f"{page}/2", "the file has the data of the running programs", (RESTORE,)),
        Tested(
            f"{page}#scheduled-backups/1",
            "backups continue through outages, and the last backup of a lost cluster stays",
            (
                MAJORITY_LOST,
                "tests/operations/test_incidents.py::test_restore_after_a_single_server_has_come_back_empty",
            ),
        ),
        Tested(f"{page}#test-a-backup/1", "the check fails for a damaged file", (FAILED_BACKUP,)),
        Tested(f"{page}#restore/1", "the data returns, and no data is overwritten", (BACKUP_UNDER_LOAD, FAILED_BACKUP)),
        Tested(f"{page}#restore/2", "the new cluster has the data, and refuses old members", (RESTORE, MAJORITY_LOST)),
        Tested(
            f"{page}#resources-of-your-own/1",
            "the program continues with the next ticket",
            ("tests/project/test_docs.py::test_readme_programs_run_twice_and_continue_after_documented_restore",),
        ),
        NoInvariant(f"{page}#end-scheduled-backups/1", "it removes one value, whose only writer has been stopped"),
        Tested(f"{page}#when-too-few-members-are-left/1", "it saves the data, and warns of a loss", (MAJORITY_LOST,)),
    ]


def kubernetes():
    page = "run-in-kubernetes"
    restores = "the pods form a new cluster with the backup's data"
    keeps = "the other pods keep their certificates"
    return [
        Tested(f"{page}/1", "each pod is a member", (KUSTOMIZATION,)),
        NoInvariant(f"{page}/2", "a first installation, before there are data and clients"),
        Tested(
            f"{page}#restart-or-upgrade/1",
            "no rollout starts while a member is down",
            (f"{MANIFESTS}documented_rollout_starts_only_if_every_member_is_ready",),
        ),
        Tested(
            f"{page}#back-up-and-restore/1",
            "the file is a whole backup, also after a failure",
            (f"{OPERATIONS}backup_from_kubernetes_replaces_the_earlier_backup_only_if_it_succeeds", KUBERNETES_RESTORE),
        ),
        *(Tested(f"{page}#back-up-and-restore/{step}", restores, (KUBERNETES_RESTORE,)) for step in (2, 3, 4)),
        Tested(f"{page}#renew-certificates/1", keeps, (SECRET,)),
        NoInvariant(f"{page}#renew-certificates/2", READS_STATUS),
        Tested(f"{page}#grow-to-five-members/1", keeps, (SECRET,)),
        Tested(f"{page}#grow-to-five-members/2", "each of five pods is a member", (KUSTOMIZATION,)),
        NoInvariant(f"{page}#grow-to-five-members/3", "it applies the previous fragment, and waits"),
        NoInvariant(f"{page}#replace-a-lost-volume/1", "it is the removal of change-members, typed in a pod"),
        Tested(f"{page}#replace-a-lost-volume/2", keeps, (SECRET,)),
        NoInvariant(f"{page}#replace-a-lost-volume/3", "it deletes the objects of a member that is already removed"),
        NoInvariant(f"{page}#replace-a-lost-volume/4", READS_STATUS),
    ]


def patroni():
    page = "run-postgresql-with-patroni"
    fails_over = "PostgreSQL keeps its primary when a member dies, and gets another when the primary's host dies"
    return [
        NoInvariant(f"{page}#1-install/1", INSTALLS),
        Tested(f"{page}#2-start-copycat/1", fails_over, (FAILOVER,)),
        Tested(f"{page}#3-start-patroni/1", fails_over, (FAILOVER,)),
        NoInvariant(f"{page}#3-start-patroni/2", "it starts Patroni with the previous fragment"),
        NoInvariant(f"{page}#3-start-patroni/3", "it shows Patroni's listing"),
        NoInvariant(f"{page}#3-start-patroni/4", "it connects to PostgreSQL, and does not use Copycat"),
        Tested(
            f"{page}#with-tls/1",
            "Patroni forms its cluster over TLS",
            ("tests/etcd/test_judges.py::test_patroni_cluster_starts_with_the_documented_tls_setup",),
        ),
    ]


def deployment():
    return [
        NoInvariant("deploy/1", STARTS_A_SERVER),
        NoInvariant("deploy#1-make-certificates/1", "it writes files on one machine, before there is a cluster"),
        NoInvariant("deploy#2-install-the-servers/1", INSTALLS),
        NoInvariant("deploy#2-install-the-servers/2", "the settings of one server"),
        Tested(
            "deploy#2-install-the-servers/3",
            "systemd starts the server, and restarts it unless it has failed for good",
            (
                f"{MANIFESTS}server_started_from_the_unit_file_notifies_systemd_of_readiness",
                f"{MANIFESTS}systemd_does_not_restart_after_exit_statuses_of_permanent_failures",
            ),
        ),
        NoInvariant("deploy#2-install-the-servers/4", READS_STATUS),
        NoInvariant("deploy#4-connect-your-programs/1", "it only opens a Copycat"),
        NoInvariant("deploy#restart-one-after-another/1", "an operator types each line, and reads the status between"),
        NoInvariant("deploy#container/1", STARTS_A_SERVER),
        Tested(
            "deploy#compose/1",
            "the three containers form a cluster",
            (f"{MANIFESTS}three_members_form_a_cluster_using_their_container_environment_variables",),
        ),
        Tested(
            "upgrade-a-cluster/1",
            "the data stays whole through a rolling upgrade and a rollback",
            ("tests/operations/test_procedures.py::test_upgrade_and_going_back",),
        ),
        NoInvariant("upgrade-a-cluster#when-new-behaviour-begins/1", "a line of output"),
    ]


ROWS = [
    *backups(),
    *kubernetes(),
    *patroni(),
    *deployment(),
    Tested("change-members#add-a-member/1", "the member joins, also after a kill, and no write is lost", (MEMBERS,)),
    Tested("change-members#remove-a-member/1", "the command loses no write, and can be repeated", (MEMBERS,)),
    Tested("change-members#change-the-leader/1", "the command loses no write, and can be repeated", (MEMBERS,)),
    Tested(
        "change-members#grow-from-one-to-three/1",
        "the new members have the first member's data",
        (
            "tests/project/test_docs.py::test_documented_example_keeps_data_when_growing_to_three_replicas",
            "tests/operations/test_incidents.py::test_growth_from_one_host_to_three_by_rolling_restarts",
        ),
    ),
    NoInvariant("limit-disk-and-memory/1", "two flags of a server, without the rest of its command"),
    NoInvariant("limit-disk-and-memory#the-size-of-a-directory/1", "a formula"),
    NoInvariant("limit-disk-and-memory#take-snapshots-more-often/1", "it constructs settings, and opens nothing"),
    Simulated("share-a-directory/1", "no two visits have the same number, and no visit is lost", count_visits),
    Tested(
        "share-a-directory#the-keeper/1",
        "programs lose and repeat no call when the server ends",
        (f"{OPERATIONS}programs_continue_when_the_server_of_their_directory_ends",),
    ),
    NoInvariant("spread-over-regions/1", STARTS_A_SERVER),
    NoInvariant("spread-over-regions#what-calls-cost/1", "it is the transfer of change-members, with other names"),
    NoInvariant("watch-a-cluster/1", "one flag of a server, without the rest of its command"),
    *(
        Tested(
            f"watch-a-cluster#let-prometheus-scrape-over-tls/{number}",
            "Prometheus gets the metrics, also with permissions",
            (f"{OPERATIONS}prometheus_scrapes_a_member_over_tls",),
        )
        for number in (1, 2)
    ),
    Simulated("watch-a-cluster#in-a-program/1", "an outage is reported with its reason, and not raised", report_health),
    Tested(
        "watch-a-cluster#in-a-program/2",
        "each worker returns the metrics, also after a takeover",
        (
            "tests/examples/test_prometheus.py"
            "::test_metrics_return_after_a_takeover_and_the_alert_for_a_failing_job_fires",
        ),
    ),
]
