"""Tests for ``GET /v1/snapshot``: backups are complete and consistent, and don't block other requests."""

import asyncio
import http.client
import io
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftkv.errors import NoQuorum, TooManyRequests
from raftkv.server.snapshots.backup import BackupStream
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.store import MAX_OPEN_SNAPSHOTS
from raftkv.storage.backup import BackupSummary, CorruptBackupError, check_backup
from tests.support.api.client import Connection, encode_http_request, open_streaming_response
from tests.support.api.node import BACKUP_META, OWNER, RestNode
from tests.support.state_machine.dump import get_visible_state
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

LARGE_KEY_COUNT = 2_000  # more keys than a connection's buffers hold
Lines = list[MutableMapping[str, Any]]


@pytest.fixture(autouse=True)
def _no_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable backup throttling, which these tests don't cover."""
    monkeypatch.setattr("raftkv.server.snapshots.backup._LOOP_SHARE", 1.0)


def request_backup(node: RestNode, query: str = "") -> AbstractContextManager[http.client.HTTPResponse]:
    return open_streaming_response(node, f"/v1/snapshot{query}")


def fill(node: RestNode, keys: int) -> None:
    for number in range(keys):
        node.store.put(b"k%06d" % number, bytes(1000), None)


def restore_from_bytes(content: bytes) -> tuple[BackupSummary, KvMachine]:
    restore = KvMachine().create_restorer()
    summary = check_backup(Path("backup"), io.BytesIO(content), restore.feed)
    return summary, restore.finish()


def assert_response_aborted(response: http.client.HTTPResponse) -> None:
    with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
        response.read()


def interruption_reasons(lines: Lines) -> list[str]:
    return [line["reason"] for line in lines if line["event"] == "Backup interrupted"]


def test_backup_contains_full_state_and_has_metadata_headers(node: RestNode) -> None:
    fill(node, 3_000)
    with request_backup(node) as response:
        content = response.read()
    assert response.status == 200
    assert response.headers["Raftkv-Revision"] == response.headers["Raftkv-Keys"] == "3000"
    assert response.headers["Raftkv-Consistency"] == "linearizable"
    assert response.headers["Raftkv-Node"] == "n1"
    assert response.headers["Cache-Control"] == "no-store"
    name = 'attachment; filename="raftkv-0123456789abcdef-3000.snap"'
    assert response.headers["Content-Disposition"] == name
    summary, machine = restore_from_bytes(content)
    assert (summary.source, summary.meta) == (OWNER, BACKUP_META)
    assert get_visible_state(machine) == get_visible_state(node.service.machine)


@pytest.mark.parametrize("header", [None, "true", "false"])
def test_backup_has_old_values_unless_header_leaves_them_out(
    node: RestNode, client: Connection, header: str | None
) -> None:
    for key in ("deleted", "replaced"):
        client.request("PUT", f"/v1/kv/{key}", body=b"an old secret")
    client.request("DELETE", "/v1/kv/deleted")
    client.request("PUT", "/v1/kv/replaced", body=b"new")
    headers = [] if header is None else [("Raftkv-Snapshot-History", header)]
    with open_streaming_response(node, "/v1/snapshot", headers) as response:
        content = response.read()
    assert (b"an old secret" in content) == (header != "false")
    machine = restore_from_bytes(content)[1]
    assert get_visible_state(machine) == get_visible_state(node.service.machine)
    assert machine.store.history.compacted_revision == (4 if header == "false" else 0)
    assert len(node.store.history) == 4


@pytest.mark.parametrize("header", ["", "no"])
def test_backup_request_with_invalid_history_header_is_rejected(client: Connection, header: str) -> None:
    assert client.request("GET", "/v1/snapshot", headers=[("Raftkv-Snapshot-History", header)]).status == 400


def test_backup_of_empty_store_restores_to_empty_state(node: RestNode) -> None:
    with request_backup(node) as response:
        assert get_visible_state(restore_from_bytes(response.read())[1]) == get_visible_state(KvMachine())


def test_backup_excludes_writes_made_during_download(node: RestNode, client: Connection) -> None:
    fill(node, LARGE_KEY_COUNT)
    before = get_visible_state(node.service.machine)
    with request_backup(node) as response:
        for number in range(0, LARGE_KEY_COUNT, 125):
            assert client.request("PUT", f"/v1/kv/k{number:06d}", body=b"changed").status == 200
        assert client.request("DELETE", f"/v1/kv/k{LARGE_KEY_COUNT - 1:06d}").status == 200
        content = response.read()
    assert get_visible_state(restore_from_bytes(content)[1]) == before
    assert get_visible_state(node.service.machine) != before


def test_truncated_backup_is_detected_as_corrupt(node: RestNode) -> None:
    fill(node, 200)
    with request_backup(node) as response:
        content = response.read()
    for cut in (len(content) - 1, len(content) - 28, len(content) // 2):
        with pytest.raises(CorruptBackupError, match="the file ends"):
            restore_from_bytes(content[:cut])


def test_backup_requires_quorum_unless_stale_consistency_is_requested(
    node: RestNode, client: Connection
) -> None:
    node.service.barrier_error = NoQuorum("nobody leads")
    rejected = client.request("GET", "/v1/snapshot")
    assert (rejected.status, rejected.json["code"]) == (503, "no_quorum")
    with request_backup(node, "?consistency=stale") as response:
        assert (response.status, response.headers["Raftkv-Staleness-Ms"]) == (200, "12")
        assert response.headers["Raftkv-Consistency"] == "stale"
        restore_from_bytes(response.read())
    node.service.staleness = None
    assert client.request("GET", "/v1/snapshot?consistency=stale").status == 503
    node.service.barrier_error = None
    node.service.backup_error = TooManyRequests("too many images")
    assert client.request("GET", "/v1/snapshot").status == 429


def test_backup_request_with_invalid_query_or_method_is_rejected(client: Connection) -> None:
    assert client.request("GET", "/v1/snapshot?consistency=linear").status == 400
    assert client.request("GET", "/v1/snapshot?prefix=a").status == 400
    assert client.request("DELETE", "/v1/snapshot").status == 405


def test_backup_includes_write_applied_during_read_barrier(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another node may have acknowledged that write before the backup was requested."""

    async def barrier(deadline: float, *, by_lease: bool) -> None:
        node.store.put(b"late", b"", None)

    monkeypatch.setattr(node.service, "read_barrier", barrier)
    with request_backup(node) as response:
        assert restore_from_bytes(response.read())[1].store.get(b"late") is not None


def test_requests_waiting_for_quorum_do_not_count_toward_backup_limit(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    all_wait = asyncio.Barrier(LIMITS.max_backups + 1)

    async def barrier(deadline: float, *, by_lease: bool) -> None:
        await all_wait.wait()
        raise NoQuorum("no quorum")

    monkeypatch.setattr(node.service, "read_barrier", barrier)
    with ExitStack() as stack:
        clients = [stack.enter_context(Connection(node)) for _ in range(LIMITS.max_backups + 1)]
        for client in clients:
            client.send(encode_http_request("GET", "/v1/snapshot"))
        assert [client.read_response().status for client in clients] == [503] * len(clients)


def test_head_reports_key_count_without_leaking_snapshots(node: RestNode, client: Connection) -> None:
    fill(node, 10)
    for _ in range(MAX_OPEN_SNAPSHOTS + 1):
        reply = client.request("HEAD", "/v1/snapshot")
        assert (reply.status, reply.headers["raftkv-keys"]) == (200, "10")


@pytest.mark.slow
def test_third_concurrent_backup_gets_429_until_another_finishes(node: RestNode, client: Connection) -> None:
    fill(node, LARGE_KEY_COUNT)
    with request_backup(node) as first, request_backup(node) as second:
        rejected = client.request("GET", "/v1/snapshot")
        assert (rejected.status, rejected.json["code"]) == (429, "too_many_requests")
        assert rejected.headers["retry-after"] == "1"
        restore_from_bytes(second.read())
        with request_backup(node) as third:
            assert third.status == 200
            restore_from_bytes(third.read())
        restore_from_bytes(first.read())


def test_client_disconnect_releases_snapshot_without_warning(node: RestNode, log_lines: Lines) -> None:
    fill(node, LARGE_KEY_COUNT)
    for _ in range(MAX_OPEN_SNAPSHOTS + 1):
        with request_backup(node) as response:
            assert response.status == 200
            assert response.read(1000)
        node.wait_for_no_connections()
    assert not node.store._open_snapshots
    assert [line for line in log_lines if line["log_level"] != "debug"] == []


@pytest.fixture
def limited(loop: MemoryLoop) -> Iterator[Callable[..., RestNode]]:
    """Yield a factory for nodes with custom limits."""
    nodes: list[RestNode] = []

    def make(**limits: Any) -> RestNode:
        nodes.append(RestNode(loop, replace(LIMITS, **limits)))
        return nodes[-1]

    yield make
    for node in nodes:
        node.close()


def test_backup_is_aborted_when_client_stops_reading(
    limited: Callable[..., RestNode], log_lines: Lines
) -> None:
    node = limited(max_stall_ms=50.0)
    fill(node, LARGE_KEY_COUNT)
    with request_backup(node) as response:
        node.wait_for_no_connections()
        assert not node.store._open_snapshots
        assert_response_aborted(response)
    assert [line["event"] for line in log_lines].count(
        "Disconnected a client that didn't read its response"
    ) == 1


def test_backup_is_aborted_when_retained_old_values_exceed_limit(
    limited: Callable[..., RestNode], log_lines: Lines
) -> None:
    node = limited(max_backup_retained_bytes=100_000)
    fill(node, LARGE_KEY_COUNT)
    with request_backup(node) as response, Connection(node) as client:
        for number in range(LARGE_KEY_COUNT - 200, LARGE_KEY_COUNT):
            client.request("PUT", f"/v1/kv/k{number:06d}", body=b"changed")
        assert_response_aborted(response)
    (reason,) = interruption_reasons(log_lines)
    assert "of old values are kept for it" in reason
    assert not node.store._open_snapshots


class HookedBackupStream(BackupStream):
    """A backup stream that calls ``on_piece`` before each chunk."""

    def __init__(self, machine: KvMachine, on_piece: Callable[[], object]) -> None:
        super().__init__(OWNER, BACKUP_META, machine.export())
        self._on_piece = on_piece

    def __next__(self) -> bytes:
        self._on_piece()
        return super().__next__()


def test_internal_error_during_backup_aborts_response_and_is_logged(
    node: RestNode, log_lines: Lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The headers are already sent, so a problem document would look like part of the backup."""
    fill(node, 3_000)
    left = [None] * 5
    monkeypatch.setattr(
        node.service, "backup", AsyncMock(return_value=HookedBackupStream(node.service.machine, left.pop))
    )
    with request_backup(node) as response:
        assert response.status == 200
        assert_response_aborted(response)
    assert [line["event"] for line in log_lines if line["log_level"] == "error"] == ["Backup failed"]
    assert node.service.metrics.errors == {"internal": 1}
    assert not node.store._open_snapshots


def test_backup_yields_to_event_loop_between_chunks(
    loop: MemoryLoop, node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(node, 3_000)
    passes = 0
    chunk_passes = []
    is_counting = True

    def count() -> None:
        nonlocal passes
        passes += 1
        if is_counting:
            loop.call_soon(count)

    monkeypatch.setattr(
        node.service,
        "backup",
        AsyncMock(return_value=HookedBackupStream(node.service.machine, lambda: chunk_passes.append(passes))),
    )
    loop.call_soon(count)
    with request_backup(node) as response:
        response.read()
    is_counting = False
    assert len(chunk_passes) > 40
    assert all(earlier < later for earlier, later in pairwise(chunk_passes))
