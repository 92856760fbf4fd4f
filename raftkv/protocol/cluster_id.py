"""Cluster id pinning for clients, and the HTTP headers that identify clusters and groups.

A client pins the id of the first cluster that responds. It sends the id with every request, so that nodes of
other clusters reject the request (``api/http/origin_check.py``). After a restore or recovery, the client
switches to the successor cluster.

A sharded store consists of several clusters, called *groups*, each of which serves some of the shards.
"""

from collections.abc import Callable, Mapping
from typing import Any

CLUSTER_HEADER = "Raftkv-Cluster"
# The HTTP status with which a node rejects a request for another cluster.
WRONG_CLUSTER_STATUS = 421

MEMBERS_HEADER = "Raftkv-Members"
"""In every response: a checksum of the member URLs. When it changes, clients fetch the URLs again."""

FORWARDED_HEADER = "Raftkv-Forwarded"
"""Marks a request that a node forwards to another group of a sharded store.

In the forwarded request, the value is the client's address. In the response to the client, it is the name of
the group that responded.
"""

SNAPSHOT_GROUP_HEADER = "Raftkv-Snapshot-Group"
"""In a snapshot response that covers only one group of a sharded store: the name of that group."""

SNAPSHOT_HISTORY_HEADER = "Raftkv-Snapshot-History"
"""In a snapshot request: ``false`` leaves out the history, which has deleted and replaced values."""

BACKUP_ID_HEADER = "Raftkv-Backup-Id"
"""In a request for the log: identifies a continuous backup, so that nodes can wait for each of several."""

# The following headers are used between the groups of a sharded store.

# In requests and responses: the identity of the sending group.
SENDER_HEADER = "Raftkv-Sender"
# In requests: the identity of the destination group.
RECEIVER_HEADER = "Raftkv-Receiver"
# Proves that the request was forwarded by a node. It grants no permissions.
NODE_TOKEN_HEADER = "Raftkv-Node-Token"  # noqa: S105 - a header name, not a secret
# The name in the client's certificate, as verified by the forwarding node.
CERT_NAME_HEADER = "Raftkv-Certified"
# Identifies a long poll across all attempts to forward it.
REQUEST_ID_HEADER = "Raftkv-Request-Id"
# In a large RPC: the id by which the sender asks how much of the body has arrived.
UPLOAD_ID_HEADER = "Raftkv-Upload-Id"
# In a request with one group's part of a batch: identifies the whole batch, which the idempotency key covers.
BATCH_IDEMPOTENCY_HEADER = "Raftkv-Batch"
# In responses: indicates that the group doesn't serve the shard.
MOVED_HEADER = "raftkv-moved"
# In a response with one group's part of a listing: one byte per shard, in hex, that is 1 if the group serves
# the shard.
SERVED_SHARDS_HEADER = "Raftkv-Shards"


class ClusterIdPin:
    """The cluster id that a client is pinned to."""

    def __init__(self) -> None:
        # Empty until the first response.
        self.id = ""
        # Ordered set of callbacks. The task or thread that switches to a successor runs them afterwards.
        self.switch_listeners: dict[Callable[[], object], None] = {}

    def pin_or_verify(self, cluster_id: str) -> bool:
        """Pin a response's ``cluster_id`` if no id is pinned yet. Return False if the two ids differ.

        An empty ``cluster_id`` is always accepted.
        """
        self.id = self.id or cluster_id
        return cluster_id in ("", self.id)

    def try_switch_to_successor(self, requested_id: str, rejection: Mapping[str, Any]) -> bool:
        """Handle a "wrong cluster" rejection of a request for ``requested_id``. Return whether to retry.

        A retry is allowed if the rejecting cluster is a successor: it was created from the pinned cluster's
        data, or has replaced it on the same nodes.
        """
        cluster_id = rejection.get("cluster_id")
        previous_ids = rejection.get("previous_cluster_ids")
        if isinstance(cluster_id, str) and isinstance(previous_ids, list) and self.id in previous_ids:
            self.id = cluster_id
            for listener in self.switch_listeners.copy():
                listener()
        # Retry if the client is now pinned to the rejecting cluster, even if another request switched it.
        return self.id == cluster_id and self.id != requested_id
