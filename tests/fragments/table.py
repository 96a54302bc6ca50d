"""The table of fragments: for each, what it is for and how that is tested, or why it needs no test."""

from tests.fragments import (
    first_hour,
    locks,
    machines,
    maps,
    operations,
    queues,
    recipes,
    security,
    shell,
    tasks,
    translations,
    web,
)

MODULES = (first_hour, locks, machines, maps, operations, queues, recipes, security, shell, tasks, translations, web)
ROWS = [row for module in MODULES for row in module.ROWS]
