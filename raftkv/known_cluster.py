"""The cluster that a client uses: the first one that answered, or one that was restored or recovered from it.

Its id is sent with each request, so that nodes of other clusters reject it (``api/guard.py``).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

HEADER = "Raftkv-Cluster"
REFUSED = 421  # the status of a node that belongs to another cluster

FORWARDED = "Raftkv-Forwarded"
"""A header of requests that a node forwards to another group of the store: the id of its cluster. In the
response to the client: the name of the group that has answered.
"""

SNAPSHOT_GROUP = "Raftkv-Snapshot-Group"
"""A header of a snapshot that has only one group of a sharded store: the name of that group."""


class KnownCluster:
    def __init__(self) -> None:
        self.id = ""  # until a node has answered

    def hear(self, cluster_id: str) -> bool:
        """A node has answered; ``cluster_id`` may be "". Returns False if it belongs to another cluster."""
        self.id = self.id or cluster_id
        return cluster_id in ("", self.id)

    def follow(self, asked_for: str, refusal: Mapping[str, Any]) -> bool:
        """A node has rejected a request for the cluster ``asked_for``, with the document ``refusal``. Returns
        whether to retry: its cluster was created from the known one, and replaces it.
        """
        cluster_id, previous = refusal.get("cluster_id"), refusal.get("previous_cluster_ids")
        if isinstance(cluster_id, str) and isinstance(previous, list) and self.id in previous:
            self.id = cluster_id
        return cluster_id == self.id != asked_for
