"""Reads what a backup needs from one cluster, which may be a group of a sharded store."""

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
    """Reads from exactly one cluster. Call ``close`` when done.

    Unlike a plain client, it accepts neither another group of the store, nor a cluster that was restored from
    this cluster: it drops the endpoints of their nodes. All methods raise ``RaftkvError``.
    """

    def __init__(self, client: Client, cluster_id: str, urls: Sequence[str]) -> None:
        """Try ``urls`` first, and then ``client``'s endpoints, in case advertised URLs are unreachable."""
        self._client = client.with_endpoints(EndpointPool(client.endpoints).with_preferred(urls).all)
        self._cluster_id = cluster_id
        self._foreign_nodes: list[str] = []

    def fetch_shard_table(self) -> ShardTable:
        return self._request_from_cluster(lambda client: client.shards.table())

    def download_snapshot(self, consistency: Consistency) -> SnapshotDownload:
        return self._request_from_cluster(lambda client: client.snapshots.download(consistency=consistency))

    def read_log(self, after: int) -> bytes:
        """Return the encoded log entries after the index ``after``.

        Raises ``RevisionCompacted`` only if no node of the cluster that answers has the entries.
        """
        try:
            return self._request_from_cluster(lambda client: client.snapshots.read_log(after)).data
        except RevisionCompacted:
            # Errors don't say which cluster they are from, so each node is now checked and asked.
            error: RaftkvError = Unreachable(f"no node of cluster {self._cluster_id} answers")
        for endpoint in self._client.endpoints:
            with suppress(RaftkvError), self._client.with_endpoints(endpoint) as node:
                try:
                    if node.shards.table().cluster_id == self._cluster_id:
                        return node.snapshots.read_log(after).data
                except RevisionCompacted as compacted:
                    error = compacted
        raise error

    def close(self) -> None:
        self._client.close()

    def _request_from_cluster(self, call: Callable[[Client], ResponseT]) -> ResponseT:
        while True:
            try:
                answer = call(self._client)
            except Unreachable as error:
                error.detail += f". {self._describe_foreign_nodes()}" if self._foreign_nodes else ""
                raise
            if answer.cluster_id == self._cluster_id:
                return answer
            if isinstance(answer, SnapshotDownload):
                answer.close()
            self._foreign_nodes.append(answer.endpoint)
            if not (rest := [each for each in self._client.endpoints if each != answer.endpoint]):
                raise Unreachable(self._describe_foreign_nodes())
            with self._client as former:
                self._client = former.with_endpoints(rest)

    def _describe_foreign_nodes(self) -> str:
        return f"{', '.join(self._foreign_nodes)}: not a node of cluster {self._cluster_id}"
