"""The site's navigation menu, in the order in which a new user needs the pages.

`tests/project/test_project.py` fails if a page is missing from the menu.
"""

from collections.abc import Iterator
from typing import Final

Entries = list[str | dict[str, "str | Entries"]]


def _pages(folder: str, *names: str) -> Entries:
    return [f"{folder}/{name}.md" for name in names]


MENU: Final[Entries] = [
    {
        "Start": [
            *("index.md", "first-hour.md", "tutorial.md"),
            *_pages("how-to", "use-copycat-in-a-web-application", "run-on-one-worker"),
            *("when-to-use.md", "ways-to-run.md", "faq.md"),
        ]
    },
    {
        "Guides": [
            *_pages("how-to", "share-a-directory", "use-copycat-without-async", "develop-on-windows"),
            *_pages("how-to", "use-celery", "use-django", "use-channels", "limit-rates", "run-postgresql-with-patroni"),
            *_pages("how-to", "run-a-periodic-job", "cache-a-function"),
            *_pages("how-to", "write-a-plug-in", "recipes", "handle-errors"),
            "topics/sessions.md",
            "topics/callbacks.md",
            "topics/stopping.md",
            "topics/time.md",
            "topics/process.md",
            *_pages("how-to", "use-transactions", "choose-a-consistency-level", "store-your-own-types"),
            *_pages("how-to", "test-your-program", "test-a-state-machine", "test-under-faults"),
        ]
    },
    {
        "Resources": [
            *_pages("resources", "lock", "election", "map", "set", "value", "counter", "cache", "queue", "topic"),
            *_pages("resources", "group", "etcd"),
            *_pages("how-to", "write-a-resource", "change-a-state-machine", "state-machine-examples"),
        ]
    },
    {
        "Operation": [
            *_pages("how-to", "before-production", "deploy", "run-in-kubernetes", "runbooks", "secure-a-cluster"),
            "topics/security.md",
            *_pages("how-to", "share-a-cluster-among-teams", "use-the-shell", "use-the-console", "watch-a-cluster"),
            *_pages("topics", "logging", "overload"),
            *_pages("how-to", "change-members", "upgrade-a-cluster", "spread-over-regions", "limit-disk-and-memory"),
            *_pages("how-to", "back-up-and-restore", "export-and-import"),
            "topics/durability.md",
        ]
    },
    {
        "Reference": [
            *_pages("reference", "python", "command-line", "settings", "messages", "refusals", "limits", "performance"),
            *_pages("reference", "state-machines", "class-edits", "repairs", "certificates", "celery", "plug-ins"),
            *_pages("reference", "redis-options", "web-servers", "metrics", "export-format", "local-reads", "models"),
            *_pages("reference", "promises", "locks", "glossary", "coming-from"),
            {"Changelog": "changelog.md"},
            "reference/upgrade-notes.md",
            {"API": []},  # filled with a page for each documented module
            {
                "For contributors": [
                    {"Contributing": "internals/contributing.md"},
                    {"Architecture": "architecture.md"},
                    *_pages("internals", "encoders", "class-checks", "local-reads", "platform-layer"),
                    *_pages("internals", "work-per-iteration", "private-interfaces"),
                    "reference/protocol.md",
                    *_pages("internals", "reliability", "promises", "paper", "answers", "benchmarks", "measurements"),
                    *_pages("internals", "earlier-changes", "earlier-upgrades"),
                    {"Decisions": []},  # filled with a page for each design decision
                ]
            },
        ]
    },
]

MOVED_PAGES: Final = {
    "decisions/0023-blocking-classes-are-written-from-the-others.md": "decisions/0023-generate-the-blocking-classes.md",
    "decisions/0024-what-is-much-is-done-in-parts.md": "decisions/0024-bound-the-work-per-iteration.md",
    "how-to/bound-disk-and-start.md": "how-to/limit-disk-and-memory.md",
    "how-to/embed-a-replica.md": "ways-to-run.md#run-a-cluster-inside-your-programs",
    "how-to/grow-in-kubernetes.md": "how-to/run-in-kubernetes.md#grow-to-five-members",
    "how-to/renew-certificates-in-kubernetes.md": "how-to/run-in-kubernetes.md#renew-certificates",
    "how-to/replace-a-volume-in-kubernetes.md": "how-to/run-in-kubernetes.md#replace-a-lost-volume",
    "how-to/three-services.md": "how-to/state-machine-examples.md",
    "resources/read-write-lock.md": "resources/lock.md#read-write-lock",
    "resources/semaphore.md": "resources/lock.md#semaphore",
}
"""The new location of each page that has moved, by its old path."""


def pages_in(entries: Entries) -> Iterator[str]:
    """Yield the path of every page in a menu, including its submenus."""
    for each in entries:
        for inner in [each] if isinstance(each, str) else each.values():
            yield from [inner] if isinstance(inner, str) else pages_in(inner)
