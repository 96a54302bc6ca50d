"""Generate tests/endpoints/answers.md from the answers of a running cluster.

A test fails if the page is out of date. `make fix` does not run this generator, because it starts two clusters.
"""

import asyncio
import tempfile
from pathlib import Path

from tests.endpoints import grid, lagging


def main() -> None:
    """Try each operation at each endpoint, and write the page."""
    with tempfile.TemporaryDirectory() as folder:
        answers = asyncio.run(grid.look(Path(folder)))
    with tempfile.TemporaryDirectory() as folder:
        lagging_answers = asyncio.run(lagging.look(Path(folder)))
    grid.PAGE.write_text(f"{grid.page(answers)}\n{lagging.tables(lagging_answers)}", encoding="utf-8")


if __name__ == "__main__":
    main()
