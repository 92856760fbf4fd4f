"""Compatibility test that runs ``clients/python_program.py`` with clients and nodes of different builds.

The client of the last release must work with this checkout's nodes, and the other way round.
"""

import argparse
import asyncio
from collections.abc import Sequence
from pathlib import Path

from tools.bench.common.harness import echo, make_parser, report_verdict, run_main
from tools.e2e.builds import Build, running_build_cluster


async def check_compatibility(client: Build, nodes: Build, directory: Path | None) -> None:
    async with running_build_cluster(nodes, directory) as cluster:
        follower = cluster.others(await cluster.leader())[0]
        await client.run_client(follower)
    echo(f"The client of {client.name} works with the nodes of {nodes.name}")


async def run(options: argparse.Namespace) -> None:
    old = Build.from_last_release()
    new = Build.from_checkout()
    if options.only != "new-client":
        await check_compatibility(old, new, options.directory)
    if options.only != "old-client":
        await check_compatibility(new, old, options.directory)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e client-versions", "Run old clients on new nodes, and the other way round.")
    parser.add_argument("--only", choices=("old-client", "new-client"), help="check only one direction")
    asyncio.run(run(parser.parse_args(arguments)))
    return report_verdict("client-versions", [])


if __name__ == "__main__":
    run_main(main)
