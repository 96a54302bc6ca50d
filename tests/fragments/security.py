"""The rows of the pages about security, teams and exports."""

from tests.fragments.rows import Tested

PAGES = "tests/operations/test_security_pages.py"
RIGHTS = (f"{PAGES}::test_only_the_granted_user_reaches_its_path_also_after_a_restart",)
CURL = (f"{PAGES}::test_curl_reaches_a_replaced_member_throughout_a_renewal_and_a_change_of_the_ca",)
QUOTA = (f"{PAGES}::test_quota_stops_one_team_and_not_the_others_also_after_a_restart",)

ROWS = [
    Tested("security#turning-it-on/1", "only the user orders reaches its path, and it reaches no other", RIGHTS),
    Tested("security#turning-it-on/2", "only the user orders reads and writes at its path", RIGHTS),
    Tested(
        "secure-a-cluster/1",
        "the files admit their holders, and nobody else",
        (
            "tests/process/pages/test_secure_page.py::test_documented_tls_commands_produce_working_and_revocable_certificates",
        ),
    ),
    Tested("secure-a-cluster#for-other-programs/1", "a client that checks host names connects after a renewal", CURL),
    Tested("secure-a-cluster#change-the-ca/1", "that client connects at every step, and the old CA is refused", CURL),
    Tested(
        "share-a-cluster-among-teams/1",
        "the team's conflicting transactions take turns, and its quota stops no other team",
        (f"{PAGES}::test_team_has_the_rights_with_which_conflicting_transactions_take_turns", *QUOTA),
    ),
    Tested("share-a-cluster-among-teams/2", "the quota stops the team, and no other team", QUOTA),
    Tested(
        "export-and-import/1",
        "the importing cluster has the exported entries",
        (
            "tests/cli/test_export.py::test_commands_in_the_export_how_to_guide_work",
            "tests/operations/test_procedures.py::test_export_and_import",
        ),
    ),
    Tested(
        "export-and-import#resources-of-your-own/1",
        "the imported balances equal the exported ones, also after a repeated import",
        (f"{PAGES}::test_own_resource_is_imported_with_its_balances_even_if_the_import_is_repeated",),
    ),
]
