"""Harness for clusters of real ``raftkv serve`` processes, with their data on a real disk."""

import argparse
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

import aiohttp

from raftkv.launcher import stop_all
from tools.bench.common.secured import secure_nodes
from tools.harness.access import get_tls_context
from tools.harness.cluster import HarnessNode, ProcessCluster

POLL_S = 0.02
# fsync is free on these filesystems, so measurements would be misleading.
MEMORY_FILESYSTEMS = frozenset({"tmpfs", "ramfs"})


class RunError(Exception):
    """The benchmark or test can't continue. The message is shown to the user."""


@dataclass(frozen=True, slots=True)
class Host:
    """Where a node runs. ``command_prefix`` starts a command there (``ip netns exec NAME``)."""

    ip: str = "127.0.0.1"
    command_prefix: tuple[str, ...] = ()


class StandaloneNode(HarnessNode):
    """A node that is started from the command line, as a user would, instead of being forked."""

    is_forked = False


@dataclass(slots=True)
class Cluster(ProcessCluster):
    keep_data: bool = False  # don't remove the data directory at the end


@asynccontextmanager
async def running_cluster(
    directory: Path | None = None,
    size: int = 3,
    prepare: Callable[[Sequence[HarnessNode]], None] = lambda nodes: None,
    options: Sequence[str] = (),
    hosts: Sequence[Host] = (),
    *,
    is_secured: bool = False,
) -> AsyncIterator[Cluster]:
    """Start a cluster and wait for its leader. On exit, stop the nodes and remove their data.

    Args:
        directory: Parent of the temporary data directory.
        size: Number of nodes.
        prepare: Called with the nodes before they start.
        options: Additional options for ``raftkv serve``.
        hosts: One host for each node. Overrides ``size``.
        is_secured: Whether the nodes require TLS and tokens.
    """
    root = make_temp_directory(directory)
    kind = detect_filesystem(root)
    if kind in MEMORY_FILESYSTEMS:
        echo(
            f"WARNING: {root} is on {kind}, where fsync costs nothing. Use --directory for realistic results"
        )
    hosts = hosts or [Host()] * size
    nodes: list[HarnessNode] = [*StandaloneNode.plan_cluster(root, len(hosts), options=options)]
    assign_hosts(nodes, hosts)
    prepare(nodes)
    session = secure_nodes(nodes, root) if is_secured else make_session()
    async with running_nodes(Cluster(nodes, session, root)) as cluster:
        yield cluster


def assign_hosts(nodes: Sequence[HarnessNode], hosts: Sequence[Host], scheme: str = "") -> None:
    """Assign hosts to nodes before they start. etcd needs a URL ``scheme`` in its member list."""
    for node, host in zip(nodes, hosts, strict=True):
        node.host = host.ip
        node.program = (*host.command_prefix, *node.program)
    cluster = ",".join(f"{node.name}={scheme}{node.peer_address}" for node in nodes)
    for node in nodes:
        node.cluster = cluster


def make_session() -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(limit=0, ssl=get_tls_context() or True)
    return aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=30))


@asynccontextmanager
async def running_nodes[AnyCluster: Cluster](cluster: AnyCluster) -> AsyncIterator[AnyCluster]:
    """Start the nodes. On exit, stop them, and remove their data unless ``keep_data`` is set."""
    async with cluster.session:
        try:
            for node in cluster.nodes:
                node.start()
            await cluster.leader()
            yield cluster
        except AssertionError:
            cluster.keep_data = True
            echo(f"Data and logs are in {cluster.directory}")
            raise
        finally:
            stop_all(cluster.nodes)
            if not cluster.keep_data:
                shutil.rmtree(cluster.directory, ignore_errors=True)


def make_temp_directory(parent: Path | None) -> Path:
    """Create a temporary directory, by default in /var/tmp, because /tmp is often in memory."""
    parent = parent or next((p for p in (Path("/var/tmp"),) if p.is_dir()), Path(tempfile.gettempdir()))
    return Path(tempfile.mkdtemp(prefix="raftkv-run-", dir=parent))


def detect_filesystem(path: Path) -> str:
    """Return the type of the filesystem that holds ``path``, or ``unknown`` without /proc."""
    try:
        mounts = [line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines()]
    except OSError:
        return "unknown"
    resolved = path.resolve()
    matching = [(len(mount), fs_type) for mount, fs_type in mounts if resolved.is_relative_to(mount)]
    return max(matching)[1] if matching else "unknown"


def echo(text: str, out: TextIO = sys.stdout) -> None:
    """Print a line and flush, so that progress is visible through a pipe."""
    print(text, file=out, flush=True)


class _HelpFormatter(argparse.ArgumentDefaultsHelpFormatter):
    def _get_help_string(self, action: argparse.Action) -> str | None:
        return action.help if action.default in (None, False, "") else super()._get_help_string(action)


def make_parser(name: str, description: str) -> argparse.ArgumentParser:
    """Create a parser that shows defaults in its help, and has the common ``--directory`` option."""
    parser = argparse.ArgumentParser(prog=name, description=description, formatter_class=_HelpFormatter)
    parser.add_argument(
        "--directory", type=Path, metavar="DIR", help="where to put temporary data; must be on a real disk"
    )
    return parser


def report_verdict(name: str, violations: Sequence[str], directories: Sequence[Path] = ()) -> int:
    """Print the violations, where to find data, and PASS or FAIL. Return the exit code."""
    for violation in violations:
        echo(f"  VIOLATION: {violation}")
    for directory in directories:
        echo(f"Data and logs are in {directory}")
    echo(f"{'FAIL' if violations else 'PASS'} {name}")
    return 1 if violations else 0


def run_main(main: Callable[[Sequence[str] | None], int]) -> None:
    """Run ``main`` and exit. Errors are shown without a traceback."""
    try:
        sys.exit(main(None))
    except (RunError, AssertionError, aiohttp.ClientError) as error:
        echo(f"FAIL: {error}", sys.stderr)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)
