"""Client API for downloading snapshots and log entries, used by ``raftkv backup``."""

from dataclasses import dataclass

from raftkv.base.durations import Duration
from raftkv.client.http.executor import ApiNamespace, StreamingDownload
from raftkv.client.requests import Consistency, Request, build_query
from raftkv.protocol.cluster_id import (
    BACKUP_ID_HEADER,
    CLUSTER_HEADER,
    SNAPSHOT_GROUP_HEADER,
    SNAPSHOT_HISTORY_HEADER,
)

# A download fails if the node sends no data for this long.
_STALL_TIMEOUT_S = 30.0


class AsyncSnapshotDownload:
    """A streaming snapshot download. Read it to the end, then close it.

    Attributes:
        endpoint: The node that sends the snapshot.
        cluster_id: That node's cluster id.
        group: In a sharded store, the only group that the snapshot contains. Otherwise None.
        keys: The number of keys in the snapshot, or None if the node didn't announce it.
    """

    def __init__(self, download: StreamingDownload) -> None:
        self.endpoint = download.endpoint
        self._response = download.response
        # Bytes that were received, but not yet returned by ``read``.
        self._buffer = download.first_chunk
        headers = self._response.headers
        self.cluster_id = headers.get(CLUSTER_HEADER.lower(), "")
        self.group = headers.get(SNAPSHOT_GROUP_HEADER.lower())
        key_count = headers.get("raftkv-keys", "")
        self.keys = int(key_count) if key_count.isdecimal() else None

    async def read(self, size_bytes: int) -> bytes:
        """Read the next bytes.

        Args:
            size_bytes: The number of bytes to read.

        Returns:
            That many bytes, or fewer at the end.

        Raises:
            Unreachable: The connection broke, or stalled for 30 seconds. The snapshot is incomplete.
        """
        chunks = [self._buffer]
        remaining_bytes = size_bytes - len(self._buffer)
        while remaining_bytes > 0 and (chunk := await anext(self._response.chunks, None)) is not None:
            chunks.append(chunk)
            remaining_bytes -= len(chunk)
        data = b"".join(chunks)
        self._buffer = data[size_bytes:]
        return data[:size_bytes]

    async def close(self) -> None:
        """Close the connection. This is idempotent."""
        self._response.close()


@dataclass(frozen=True, slots=True)
class LogExcerpt:
    """Committed entries of one cluster's log.

    Attributes:
        data: The entries, in a format that only ``raftkv`` commands read.
        endpoint: The node that responded.
        cluster_id: The cluster of that node.
    """

    data: bytes
    endpoint: str
    cluster_id: str


class AsyncSnapshots(ApiNamespace):
    """``client.snapshots``: snapshot and log downloads, which require the ``admin`` permission."""

    async def download(
        self, *, consistency: Consistency | None = None, history: bool = True, timeout: Duration | None = None
    ) -> AsyncSnapshotDownload:
        """Start downloading a snapshot. In a sharded store, it covers only one group.

        Args:
            consistency: ``linearizable`` (the default), or ``stale`` for a node's data without a quorum.
            history: Whether to include recently deleted and replaced values. They are needed to replay the
                log on the snapshot, but not to restore it.
            timeout: The time limit in seconds until the first bytes arrive. Defaults to the client's timeout.

        Returns:
            The download from the first node that sends data.

        Raises:
            NoQuorum: The cluster had no leader in time.
            TooManyRequests: All nodes are busy with other backups.
        """
        headers = {} if history else {SNAPSHOT_HISTORY_HEADER: "false"}
        request = Request("GET", "/v1/snapshot", build_query(consistency=consistency), headers)
        return AsyncSnapshotDownload(
            await self._executor.start_download(request, stall_s=_STALL_TIMEOUT_S, timeout=timeout)
        )

    async def read_log(
        self, after: int, *, backup_id: str | None = None, timeout: Duration | None = None
    ) -> LogExcerpt:
        """Read the log entries that follow a snapshot, as ``raftkv backup --follow`` does.

        Args:
            after: The index of the last entry that you have.
            backup_id: A unique id of this reader, with up to 64 letters, digits, dots, underscores or
                hyphens. The nodes use it to wait for the slowest of several readers, for up to a minute.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            Up to 4 MiB of entries, or a single larger one. There may be none.

        Raises:
            RevisionCompacted: The node that responded no longer has these entries.
            NoQuorum: The cluster had no leader in time.
        """
        headers = {} if backup_id is None else {BACKUP_ID_HEADER: backup_id}
        request = Request("GET", "/v1/log", build_query(after=after), headers)
        response = await self._executor.call(request, timeout)
        return LogExcerpt(response.body, response.endpoint, response.headers.get(CLUSTER_HEADER.lower(), ""))
