"""Print how long a client takes in each situation, beside a bare socket on the same link."""

import asyncio
import sys
import tempfile
from pathlib import Path

from tests.network.situations import SITUATIONS, by_client, by_socket, slow_names


async def main() -> None:
    write = sys.stdout.write
    write("| A client | a bare socket | without TLS | with TLS |\n| --- | ---: | ---: | ---: |\n")
    for name, situation in SITUATIONS.items():
        took = [await by_socket(situation)]
        for tls in (False, True):
            with tempfile.TemporaryDirectory() as directory:
                took.append(await by_client(situation, Path(directory), tls=tls))
        write(f"| {name} | {' | '.join(f'{seconds:.1f} s' for seconds in took)} |\n")


if __name__ == "__main__":
    with slow_names():
        asyncio.run(main())
