"""``raftkv local --groups``: where the nodes of each group are, and how the groups become one store."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftkv.cli.admin.shards import count_moving_shards, wait_for_moves
from raftkv.cli.options import connect
from raftkv.cli.output import CliError, translate_client_errors

MAX_GROUPS = 16

# The distance from the first port of a group to the first port of the next group.
PORTS_PER_GROUP = 10

REQUEST_TIMEOUT_S = 30.0


def resolve_group_directories(data_dir: Path, groups: int, nodes: int) -> dict[str, Path]:
    """Return the data directory of each group by its name, which is "" if there is only one group.

    Raises ``CliError`` if ``data_dir`` has the data of another number of nodes, or of more groups.
    """
    known = sum(path.is_dir() and path.name[1:].isdigit() for path in data_dir.glob("g*"))
    if known > groups:
        raise CliError(
            f"{data_dir} has the data of {known} groups: use --groups {known}, or another --data-dir"
        )
    if groups > 1 and _count_node_directories(data_dir):
        raise CliError(
            f"{data_dir} has the data of a single group. To make it the first one of several, move it: "
            f"mkdir {data_dir}/g1 && mv {data_dir}/n* {data_dir}/g1"
        )
    found = {"": data_dir} if groups == 1 and not known else _build_group_paths(data_dir, groups)
    for directory in found.values():
        # With another number of nodes, majorities of the old and the new cluster may not overlap.
        if (size := _count_node_directories(directory)) not in (0, nodes):
            raise CliError(
                f"{directory} has the data of {size} nodes: use --nodes {size}, or another --data-dir"
            )
    return found


def _build_group_paths(data_dir: Path, groups: int) -> dict[str, Path]:
    return {f"g{number}": data_dir / f"g{number}" for number in range(1, groups + 1)}


def _count_node_directories(directory: Path) -> int:
    return sum(path.is_dir() and path.name[1:].isdigit() for path in directory.glob("n*"))


def add_groups_and_rebalance(groups: Mapping[str, Sequence[str]], stopping: threading.Event) -> None:
    """Add the groups that the first group doesn't know yet, and wait until all groups have shards.

    ``groups`` has the URLs of each group's nodes, by its name. If all groups have shards already, no shard is
    moved.
    """
    first, *others = groups
    with translate_client_errors(groups[first]), connect(groups[first], REQUEST_TIMEOUT_S) as client:
        table = client.shards.table()
        known = {group.name for group in table.groups}
        for name in others:
            if stopping.is_set():
                return
            if name not in known:
                table = client.shards.add_group(name, groups[name])
        if not all(group.shards for group in table.groups):
            table = client.shards.rebalance()
            wait_for_moves(
                client, table, lambda table: 0 if stopping.is_set() else count_moving_shards(table), "table"
            )
