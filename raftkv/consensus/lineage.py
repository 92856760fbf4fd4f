"""A cluster's lineage (``Membership.cluster_ids``): its own id, followed by the ids of its predecessors.

There are two kinds of predecessor:

- An *ancestor* is a cluster that the data came from, through a restore or a recovery.
- A *replaced* cluster merely ran on the same nodes before a restore. Its clients switch to the restored
  cluster, but its data may be unrelated, so it must never count as an ancestor.

The ids of replaced clusters are marked with a prefix.
"""

from collections.abc import Sequence

from raftkv.consensus.membership import MAX_CLUSTER_IDS

MAX_REPLACED_IDS = 8

_REPLACED_PREFIX = "replaced."


def ancestor_cluster_ids(lineage: Sequence[str]) -> tuple[str, ...]:
    """Return the ids of the clusters that the data came from, newest first."""
    return tuple(entry for entry in lineage[1:] if not entry.startswith(_REPLACED_PREFIX))


def replaced_cluster_ids(lineage: Sequence[str]) -> tuple[str, ...]:
    """Return the ids of the replaced clusters that aren't ancestors."""
    return tuple(
        entry.removeprefix(_REPLACED_PREFIX) for entry in lineage if entry.startswith(_REPLACED_PREFIX)
    )


def build_lineage(
    cluster_id: str, source_lineage: Sequence[str], replaced_ids: Sequence[str]
) -> tuple[str, ...]:
    """Return the lineage of a new cluster, dropping the oldest ids if there are too many.

    ``source_lineage`` is that of the cluster's restored data, or empty if it starts without data.
    ``replaced_ids`` lists the clusters that previously ran on its nodes, newest first.
    """
    # The source cluster itself is the newest ancestor.
    ancestors = (*source_lineage[:1], *ancestor_cluster_ids(source_lineage))
    unique_replaced_ids = dict.fromkeys((*replaced_ids, *replaced_cluster_ids(source_lineage)))
    prefixed_ids = [_REPLACED_PREFIX + old_id for old_id in unique_replaced_ids if old_id not in ancestors]
    prefixed_ids = prefixed_ids[:MAX_REPLACED_IDS]
    # One slot is for ``cluster_id``.
    max_ancestors = MAX_CLUSTER_IDS - 1 - len(prefixed_ids)
    return (cluster_id, *ancestors[:max_ancestors], *prefixed_ids)
