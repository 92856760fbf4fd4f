"""``GroupReader`` fetches snapshots, log entries and the shard table from one specific cluster."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from raftkv import Client, ShardTable, SnapshotDownload, Unreachable
from raftkv.client.calls.backups import LogExcerpt
from raftkv.client.http.endpoints import EndpointPool
from raftkv.client.requests import Consistency
from raftkv.errors import RaftkvError, RevisionCompacted

ResponseT = TypeVar("ResponseT", ShardTable, SnapshotDownload, LogExcerpt)


class GroupReader:
    """A client wrapper that is pinned to one cluster id. Call ``close`` when done.

    A plain client also accepts responses from another cluster (*group*) of the same sharded store, or from a
    cluster restored from this one. This class stops using any endpoint that responds for the wrong cluster.
    All methods may raise ``RaftkvError``.
    """

    def __init__(self, client: Client, cluster_id: str, urls: Sequence[str]) -> None:
        """Try ``urls`` first, and then ``client``'s endpoints, in case advertised URLs are unreachable."""
        self._client = client.with_endpoints(EndpointPool(client.endpoints).copy_with_members_first(urls).all)
        self._cluster_id = cluster_id
        self._wrong_cluster_endpoints: list[str] = []

    def fetch_shard_table(self) -> ShardTable:
        return self._request_from_pinned_cluster(lambda client: client.shards.table())

    def download_snapshot(self, consistency: Consistency) -> SnapshotDownload:
        return self._request_from_pinned_cluster(
            lambda client: client.snapshots.download(consistency=consistency)
        )

    def read_log(self, after_index: int) -> bytes:
        """Return the encoded log entries that follow ``after_index``.

        Raises ``RevisionCompacted`` only if none of the cluster's reachable nodes has the entries.
        """
        # Errors carry no cluster id, so ``RevisionCompacted`` may come from the wrong cluster.
        with suppress(RevisionCompacted):
            excerpt = self._request_from_pinned_cluster(lambda client: client.snapshots.read_log(after_index))
            return excerpt.data
        return self._read_log_from_any_member(after_index)

    def _read_log_from_any_member(self, after_index: int) -> bytes:
        error_to_raise: RaftkvError = Unreachable(f"no node of cluster {self._cluster_id} responds")
        for endpoint in self._client.endpoints:
            with suppress(RaftkvError), self._client.with_endpoints(endpoint) as node_client:
                try:
                    if node_client.shards.table().cluster_id == self._cluster_id:
                        return node_client.snapshots.read_log(after_index).data
                except RevisionCompacted as compacted:
                    error_to_raise = compacted
        raise error_to_raise

    def close(self) -> None:
        self._client.close()

    def _request_from_pinned_cluster(self, send_request: Callable[[Client], ResponseT]) -> ResponseT:
        """Repeat a request until the pinned cluster responds, dropping the endpoints of other clusters."""
        while True:
            try:
                response = send_request(self._client)
            except Unreachable as error:
                if self._wrong_cluster_endpoints:
                    error.detail += f". {self._describe_wrong_cluster_endpoints()}"
                raise
            if response.cluster_id == self._cluster_id:
                return response
            if isinstance(response, SnapshotDownload):
                response.close()
            self._wrong_cluster_endpoints.append(response.endpoint)
            remaining = [endpoint for endpoint in self._client.endpoints if endpoint != response.endpoint]
            if not remaining:
                raise Unreachable(self._describe_wrong_cluster_endpoints())
            # Replace the client, and close the old one.
            with self._client as old_client:
                self._client = old_client.with_endpoints(remaining)

    def _describe_wrong_cluster_endpoints(self) -> str:
        return f"{', '.join(self._wrong_cluster_endpoints)}: not a node of cluster {self._cluster_id}"
