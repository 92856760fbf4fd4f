"""``GroupReader`` fetches snapshots, log entries and the shard table from one specific cluster."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from raftkv import Client, ShardTable, SnapshotDownload, Unreachable
from raftkv.client.calls.backups import LogExcerpt
from raftkv.client.http.endpoints import EndpointPool
from raftkv.client.requests import Consistency
from raftkv.client.sync.client import find_unusable_addresses
from raftkv.errors import RaftkvError, RevisionCompacted

_RECHECK_INTERVAL_S = 0.25


class GroupReader:
    """A client wrapper that is pinned to one cluster id. Call ``close`` when done.

    A plain client also accepts responses from another cluster (*group*) of the same sharded store, or from a
    cluster restored from this one. This class stops using any endpoint that responds for the wrong cluster.
    An advertised URL gets credentials only once a node of the cluster has answered there.
    All methods may raise ``RaftkvError``.
    """

    def __init__(self, client: Client, cluster_id: str, urls: Sequence[str]) -> None:
        """Try ``urls`` first, and then ``client``'s endpoints, in case advertised URLs are unreachable."""
        trusted = client.endpoints
        self._candidates = EndpointPool(trusted).copy_with_members_first(urls).all
        self._cluster_id = cluster_id
        self._wrong_cluster_endpoints: list[str] = []
        # The advertised URLs that haven't passed their check.
        self._unusable = find_unusable_addresses(
            client, [url for url in self._candidates if url not in trusted], cluster_id
        )
        self._client = client.with_endpoints(self._list_usable_endpoints())

    def fetch_shard_table(self) -> ShardTable:
        return self._request_from_pinned_cluster(lambda client: client.shards.table())

    def download_snapshot(self, consistency: Consistency, *, history: bool = True) -> SnapshotDownload:
        return self._request_from_pinned_cluster(
            lambda client: client.snapshots.download(consistency=consistency, history=history)
        )

    def read_log(self, after_index: int, backup_id: str) -> bytes:
        """Return the encoded log entries that follow ``after_index``, for the backup ``backup_id``.

        Raises ``RevisionCompacted`` only if none of the cluster's reachable nodes has the entries.
        """
        # Errors carry no cluster id, so ``RevisionCompacted`` may come from the wrong cluster.
        with suppress(RevisionCompacted):
            excerpt = self._request_from_pinned_cluster(
                lambda client: client.snapshots.read_log(after_index, backup_id=backup_id)
            )
            return excerpt.data
        return self._read_log_from_any_member(after_index, backup_id)

    def _read_log_from_any_member(self, after_index: int, backup_id: str) -> bytes:
        error_to_raise: RaftkvError = Unreachable(f"no node of cluster {self._cluster_id} responds")
        self._recheck_addresses()
        for endpoint in self._client.endpoints:
            with suppress(RaftkvError), self._client.with_endpoints(endpoint) as node_client:
                try:
                    if node_client.shards.table().cluster_id == self._cluster_id:
                        return node_client.snapshots.read_log(after_index, backup_id=backup_id).data
                except RevisionCompacted as compacted:
                    error_to_raise = compacted
        raise error_to_raise

    def close(self) -> None:
        self._client.close()

    def _request_from_pinned_cluster[ResponseT: (ShardTable, SnapshotDownload, LogExcerpt)](
        self, send_request: Callable[[Client], ResponseT]
    ) -> ResponseT:
        """Repeat a request until the pinned cluster responds, dropping the endpoints of other clusters."""
        deadline_s = time.monotonic() + self._client.timeout_s
        while True:
            try:
                response = send_request(self._client)
            except Unreachable as error:
                if self._recheck_addresses():
                    continue
                if skipped := self._describe_skipped_endpoints():
                    error.detail += f". {skipped}"
                raise
            if response.cluster_id == self._cluster_id:
                return response
            if isinstance(response, SnapshotDownload):
                response.close()
            self._wrong_cluster_endpoints.append(response.endpoint)
            if self._list_usable_endpoints():
                self._replace_client()
                continue
            # The cluster's nodes may be restarting.
            while not self._recheck_addresses():
                is_hopeless = all(problem.is_other_cluster for problem in self._unusable.values())
                if is_hopeless or time.monotonic() >= deadline_s:
                    raise Unreachable(self._describe_skipped_endpoints())
                time.sleep(_RECHECK_INTERVAL_S)

    def _recheck_addresses(self) -> bool:
        """Check the unusable addresses again. Use those that pass now, and return whether there are any."""
        previous = self._unusable
        self._unusable = find_unusable_addresses(self._client, list(previous), self._cluster_id)
        has_new_address = len(self._unusable) < len(previous)
        if has_new_address:
            self._replace_client()
        return has_new_address

    def _list_usable_endpoints(self) -> list[str]:
        skipped = {*self._unusable, *self._wrong_cluster_endpoints}
        return [url for url in self._candidates if url not in skipped]

    def _replace_client(self) -> None:
        with self._client as old_client:
            self._client = old_client.with_endpoints(self._list_usable_endpoints())

    def _describe_skipped_endpoints(self) -> str:
        reasons = [f"{url}: {problem.reason}" for url, problem in self._unusable.items()]
        if wrong := ", ".join(dict.fromkeys(self._wrong_cluster_endpoints)):
            reasons.append(f"{wrong}: not a node of cluster {self._cluster_id}")
        return ". ".join(reasons)
