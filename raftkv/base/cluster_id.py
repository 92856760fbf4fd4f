"""The cluster that a client uses: the first one that answered, or one that was restored or recovered from it.

Its id is sent with each request, so that nodes of other clusters reject it (``api/http/origin_check.py``).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

HEADER = "Raftkv-Cluster"
REFUSED = 421  # the status of a node that belongs to another cluster

MEMBERS = "Raftkv-Members"
"""A header of each response: a checksum of the members' URLs. When it changes, clients read them again."""

FORWARDED = "Raftkv-Forwarded"
"""A header of the requests that a node forwards to another group of the store: the address of the client. In
the response to the client: the name of the group that has answered.
"""

SNAPSHOT_GROUP = "Raftkv-Snapshot-Group"
"""A header of a snapshot that has only one group of a sharded store: the name of that group."""

# Other headers between the groups of a store (decision 38).
SENDER = "Raftkv-Sender"  # of each request and response: the identity of its group
RECEIVER = "Raftkv-Receiver"  # the identity of the group that a request is for
NODE_TOKEN = "Raftkv-Node-Token"  # noqa: S105 - proves that a node forwards the request. It gives no rights
CERTIFIED = "Raftkv-Certified"  # the name in the client certificate that the forwarding node has verified
REQUEST_ID = "Raftkv-Request-Id"  # the same in each attempt of a request that waits
WHOLE_BATCH = "Raftkv-Batch"  # of a part of a batch: what its idempotency key stands for
MOVED = "raftkv-moved"  # of a response: this group doesn't serve the shard
SHARDS_SERVED = "Raftkv-Shards"  # of a part of a list: ``Shards.serving``, in hex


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
