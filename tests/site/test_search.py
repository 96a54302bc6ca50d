"""Tests that the site's search finds the right page for terms that users of other systems would type.

The tests query the site built by `make docs`, which CI runs just before them.
"""

import json
import shutil
import subprocess
from typing import Final

import pytest
from tools.site.browser import ENTER, MISSING, Browser
from tools.site.search import filter_and_sort

from tests.site.built import HERE, SITE, needs_site

NODE: Final = shutil.which("node")
FIRST: Final = 3

PAGES: Final = {
    # redis-py
    "expire key": "resources/map",
    "SETNX": "reference/coming-from",
    "distributed lock": "resources/lock",
    "publish subscribe": "resources/topic",
    "rate limit": "how-to/limit-rates",
    # kazoo
    "ephemeral node": "resources/map",
    "leader election": "resources/election",
    "barrier": "how-to/recipes",
    "service discovery": "resources/group",
    # etcd
    "watch prefix": "resources/map",
    "compare and swap": "resources/value",
    "transaction": "how-to/use-transactions",
    "etcdctl": "resources/etcd",
    "add member": "how-to/change-members",
    # Celery
    "celery broker": "how-to/use-celery",
    "celery beat": "how-to/use-celery",
    "visibility timeout": "resources/queue",
    "dead letter queue": "resources/queue",
    "priority queue": "resources/queue",
    # everyone who runs it
    "backup": "how-to/back-up-and-restore",
    "no leader": "how-to/runbooks",
    "rollback": "how-to/upgrade-a-cluster",
    "prometheus scrape": "how-to/watch-a-cluster",
    "stuck lock": "how-to/use-the-console",
    "firewall": "how-to/deploy",
    "kubernetes": "how-to/run-in-kubernetes",
    "renew certificate": "how-to/secure-a-cluster",
    "disk full": "how-to/limit-disk-and-memory",
    "hardware requirements": "how-to/deploy",
    "odd number of members": "faq",
    # everyone who writes a program
    "nightly job": "how-to/run-a-periodic-job",
    "semaphore": "resources/lock",
    "fencing token": "resources/lock",
    "unit test": "how-to/test-your-program",
    # messages, pasted
    "refused, and certainly not applied": "reference/messages",
    "this would block the event loop": "reference/messages",
    "cannot import name 'blocking' from 'copycat'": "reference/messages",
}


@needs_site
@pytest.mark.skipif(NODE is None, reason="needs node")
def test_site_search_ranks_the_expected_page_in_the_top_three() -> None:
    asked = subprocess.run(
        [str(NODE), str(HERE / "search.js"), str(SITE), *PAGES], capture_output=True, text=True, timeout=150, check=True
    )
    found = {query: [each.partition(".html")[0] for each in pages] for query, pages in json.loads(asked.stdout).items()}

    assert {query: found[query][:FIRST] for query, page in PAGES.items() if page not in found[query][:FIRST]} == {}


@needs_site
@pytest.mark.long
@pytest.mark.skipif(bool(MISSING), reason=f"needs {' and '.join(MISSING)}")
@pytest.mark.nightly
def test_search_works_in_a_site_opened_from_a_file_url() -> None:
    with Browser() as browser:
        browser.open((SITE / "tutorial.html").as_uri())
        browser.run("document.querySelector('.md-search__button').click()")
        browser.wait_for("document.activeElement !== document.body")
        for letter in "leader election":
            browser.press(letter)
        browser.press(ENTER)

        assert browser.wait_for("location.pathname.endsWith('/resources/election.html')")


def test_search_index_omits_internals_and_lists_api_entries_last() -> None:
    places = (
        "api/copycat.html#copycat.Transaction.use",
        "files/examples/workers.py.html",
        "reference/protocol.html#34-leases",
        "resources/lock.html",
        "index.html",
    )

    found = filter_and_sort([{"location": place, "title": "title"} for place in places])

    assert [(each["location"], each["title"]) for each in found] == [
        ("index.html", "title"),
        ("resources/lock.html", "title"),
        ("api/copycat.html#copycat.Transaction.use", "copycat.Transaction.use"),
    ]
