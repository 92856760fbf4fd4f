"""The cluster that a client uses: the first one that answered, or its successor after a restore or recovery.

Its id is sent with each request, so that nodes of other clusters reject it (``api/http/origin_check.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

CLUSTER_HEADER = "Raftkv-Cluster"
# A node that belongs to another cluster answers with this status.
WRONG_CLUSTER_STATUS = 421

MEMBERS_HEADER = "Raftkv-Members"
"""A header of each response: a checksum of the members' URLs. When it changes, clients read them again."""

FORWARDED_HEADER = "Raftkv-Forwarded"
"""A header of the requests that a node forwards to another group of the store: the address of the client. In
the response to the client: the name of the group that has answered.
"""

SNAPSHOT_GROUP_HEADER = "Raftkv-Snapshot-Group"
"""A header of a snapshot that has only one group of a sharded store: the name of that group."""

# The groups of a store use these headers among themselves (decision 38).

# Each request and response has the identity of its sender's group.
SENDER_HEADER = "Raftkv-Sender"
# A request has the identity of the group that it is for.
RECEIVER_HEADER = "Raftkv-Receiver"
NODE_TOKEN_HEADER = "Raftkv-Node-Token"  # noqa: S105 - proves that a node forwards the request. It gives no rights
# This header has the name in the client's certificate, which the forwarding node has verified.
CERT_NAME_HEADER = "Raftkv-Certified"
# This id is the same in each attempt of a request that waits.
REQUEST_ID_HEADER = "Raftkv-Request-Id"
# In a part of a batch, this says what its idempotency key stands for.
BATCH_HEADER = "Raftkv-Batch"
# In a response, this says that the group doesn't serve the shard.
MOVED_HEADER = "raftkv-moved"
# In a part of a list, this is ``GroupShardState.serving``, in hex.
SERVED_SHARDS_HEADER = "Raftkv-Shards"


class ClusterIdTracker:
    def __init__(self) -> None:
        # The id is "" until a node has answered.
        self.id = ""
        # Called after a switch to a successor, in the task or thread that made it. Used as an ordered set.
        self.switch_listeners: dict[Callable[[], object], None] = {}

    def pin_or_verify(self, cluster_id: str) -> bool:
        """Notes the ``cluster_id`` of an answer, which may be "". Returns False if it is another cluster."""
        self.id = self.id or cluster_id
        return cluster_id in ("", self.id)

    def try_switch_to_successor(self, asked_for: str, refusal: Mapping[str, Any]) -> bool:
        """Handles a node's rejection, ``refusal``, of a request for the cluster ``asked_for``.

        Returns whether to retry, which is so if the node's cluster was created from the known cluster's
        data, or has replaced it on the same nodes.
        """
        cluster_id = refusal.get("cluster_id")
        previous = refusal.get("previous_cluster_ids")
        if isinstance(cluster_id, str) and isinstance(previous, list) and self.id in previous:
            self.id = cluster_id
            for listener in self.switch_listeners.copy():
                listener()
        return cluster_id == self.id != asked_for
