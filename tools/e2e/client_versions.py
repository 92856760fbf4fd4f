"""Compatibility test that runs ``clients/python_program.py`` with clients and nodes of different builds.

The client of the last release must work with this checkout's nodes, and the other way round.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Sequence
from pathlib import Path

from tools.bench.common.harness import finish, make_parser, run_main, say
from tools.e2e.builds import Build, cluster_of


async def check(client: Build, nodes: Build, directory: Path | None) -> None:
    async with cluster_of(nodes, directory) as cluster:
        follower = cluster.others(await cluster.leader())[0]
        await client.run_client(follower)
    say(f"The client of {client.name} works with the nodes of {nodes.name}")


async def run(options: argparse.Namespace) -> None:
    old = Build.of_last_release()
    new = Build.of_checkout()
    if options.only != "new-client":
        await check(old, new, options.directory)
    if options.only != "old-client":
        await check(new, old, options.directory)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e client-versions", "Run old clients on new nodes, and the other way round.")
    parser.add_argument("--only", choices=("old-client", "new-client"), help="check only one direction")
    asyncio.run(run(parser.parse_args(arguments)))
    return finish("client-versions", [])


if __name__ == "__main__":
    run_main(main)
