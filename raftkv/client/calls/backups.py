"""Downloads of the snapshots and log entries of which ``raftkv backup`` makes its files."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.base.cluster_id import CLUSTER_HEADER, SNAPSHOT_GROUP_HEADER
from raftkv.base.durations import Duration
from raftkv.client.http.executor import ApiNamespace, StreamingDownload
from raftkv.client.requests import Consistency, Request, build_query

# During a download, a node may send nothing for this long.
_STALL_TIMEOUT_S = 30.0


class AsyncSnapshotDownload:
    """A snapshot that is still arriving. Read it to its end, and close it.

    Attributes:
        endpoint: The node that sends it.
        cluster_id: The cluster of that node.
        group: In a sharded store, the only group that the snapshot contains. Otherwise None.
        keys: The number of keys that the node has announced, or None.
    """

    def __init__(self, download: StreamingDownload) -> None:
        self.endpoint, self._response, self._buffer = download
        headers = self._response.headers
        self.cluster_id = headers.get(CLUSTER_HEADER.lower(), "")
        self.group = headers.get(SNAPSHOT_GROUP_HEADER.lower())
        keys = headers.get("raftkv-keys", "")
        self.keys = int(keys) if keys.isdecimal() else None

    async def read(self, size_bytes: int) -> bytes:
        """Read the next bytes.

        Args:
            size_bytes: How many to read.

        Returns:
            That many bytes, or fewer at the end.

        Raises:
            Unreachable: The connection broke, or was silent for 30 seconds. The snapshot is incomplete.
        """
        pieces = [self._buffer]
        left_bytes = size_bytes - len(self._buffer)
        while left_bytes > 0 and (piece := await anext(self._response.chunks, None)) is not None:
            pieces.append(piece)
            left_bytes -= len(piece)
        data = b"".join(pieces)
        self._buffer = data[size_bytes:]
        return data[:size_bytes]

    async def close(self) -> None:
        """Close the connection. This may be repeated."""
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
    """``client.snapshots``: downloads of snapshots and of the log. They need the permission ``admin``."""

    async def download(
        self, *, consistency: Consistency | None = None, timeout: Duration | None = None
    ) -> AsyncSnapshotDownload:
        """Begin to download a snapshot of one cluster, which may be only one group of a sharded store.

        Args:
            consistency: ``linearizable`` (the default), or ``stale`` for a node's data without a quorum.
            timeout: The time limit in seconds until the first bytes arrive. None means the client's.

        Returns:
            The download from the first node that begins to send.

        Raises:
            NoQuorum: The cluster had no leader in time.
            TooManyRequests: All nodes are busy with other backups.
        """
        request = Request("GET", "/v1/snapshot", build_query(consistency=consistency))
        return AsyncSnapshotDownload(
            await self._executor.download(request, stall_s=_STALL_TIMEOUT_S, timeout=timeout)
        )

    async def read_log(self, after: int, *, timeout: Duration | None = None) -> LogExcerpt:
        """Read the log entries that follow a snapshot, as ``raftkv backup --follow`` does.

        Args:
            after: The index of the last entry that you have.
            timeout: The time limit in seconds. None means the client's.

        Returns:
            Up to 4 MiB of entries, or a single larger one. There may be none.

        Raises:
            RevisionCompacted: The node that responded no longer has these entries.
            NoQuorum: The cluster had no leader in time.
        """
        reply = await self._executor.call(Request("GET", "/v1/log", build_query(after=after)), timeout)
        return LogExcerpt(reply.body, reply.endpoint, reply.headers.get(CLUSTER_HEADER.lower(), ""))
