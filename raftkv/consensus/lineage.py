"""The entries of ``Membership.cluster_ids``: a cluster's own id, followed by its predecessors.

- An *ancestor* is a cluster that the data came from, through a restore or a recovery.
- A *replaced* cluster only ran on the same nodes before a restore. Its clients follow the restored cluster,
  but its data may be unrelated, so it must never count as an ancestor.

A replaced cluster's id has a prefix. Nodes of 0.3.0 preserve such an entry, and match it with no cluster.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.consensus.membership import MAX_CLUSTER_IDS

MAX_REPLACED_IDS = 8

_REPLACED_PREFIX = "replaced."


def ancestor_ids(lineage: Sequence[str]) -> tuple[str, ...]:
    """Return the ids of the clusters that the data came from, newest first."""
    return tuple(entry for entry in lineage[1:] if not entry.startswith(_REPLACED_PREFIX))


def replaced_ids(lineage: Sequence[str]) -> tuple[str, ...]:
    """Return the ids of the replaced clusters that aren't ancestors."""
    return tuple(
        entry.removeprefix(_REPLACED_PREFIX) for entry in lineage if entry.startswith(_REPLACED_PREFIX)
    )


def new_lineage(cluster_id: str, source: Sequence[str], replaces: Sequence[str]) -> tuple[str, ...]:
    """Return the lineage of a new cluster. ``source`` is the lineage of its starting data, if any, and
    ``replaces`` has the clusters that ran on its nodes, newest first. The oldest ids may be dropped.
    """
    ancestors = (*source[:1], *ancestor_ids(source))
    candidates = dict.fromkeys((*replaces, *replaced_ids(source)))
    replaced = [_REPLACED_PREFIX + old_id for old_id in candidates if old_id not in ancestors][
        :MAX_REPLACED_IDS
    ]
    return (cluster_id, *ancestors[: MAX_CLUSTER_IDS - 1 - len(replaced)], *replaced)
