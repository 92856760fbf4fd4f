"""Tests for ``raftkv backup`` with a single cluster, and with failing endpoints."""

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftkv.protocol.cluster_id import CLUSTER_HEADER
from tests.support.api.node import BACKUP_META, OWNER, RestNode
from tests.support.backup.commands import run_backup, run_cli
from tests.support.backup.files import SAMPLE_KEY_COUNT, encode_backup, make_sample_machine
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S

# No program listens at this port.
DEAD_URL = "http://127.0.0.1:1"


class CannedEndpoint:
    """An endpoint that sends the same bytes after each request, and then closes the connection."""

    def __init__(self, loop_thread: LoopThread, response: bytes) -> None:
        self.requests = 0
        self._response = response
        self.server = loop_thread.run(asyncio.start_server(self._answer, "127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            self.requests += 1
            writer.write(self._response)


Serve = Callable[[bytes], CannedEndpoint]


@pytest.fixture
def serve(loop_thread: LoopThread) -> Iterator[Serve]:
    with ExitStack() as stack:

        def serve(response: bytes) -> CannedEndpoint:
            canned = CannedEndpoint(loop_thread, response)
            stack.callback(loop_thread.call, canned.server.close)
            return canned

        yield serve


def response(body: bytes, status: int = 200, *, missing_bytes: int = 0) -> bytes:
    kind = "application/octet-stream" if status == 200 else "application/problem+json"
    headers = f"Connection: close\r\nContent-Type: {kind}\r\nContent-Length: {len(body) + missing_bytes}"
    return f"HTTP/1.1 {status} Any\r\n{CLUSTER_HEADER}: 0123456789abcdef\r\n{headers}\r\n\r\n".encode() + body


def problem(status: int, code: str) -> bytes:
    document = {"status": status, "code": code, "title": code, "detail": code, "outcome": "not_applied"}
    return response(json.dumps(document).encode(), status)


def test_backup_writes_snapshot_to_private_file_and_prints_summary(node: RestNode, tmp_path: Path) -> None:
    path = tmp_path / "today.snap"
    result = run_backup(path, endpoints=node.url)
    size = path.stat().st_size
    summary = f"{path}: 3,000 keys at revision 3000, {size / 1024:.1f} KiB, from {node.url}\n"
    assert (result.exit_code, result.output) == (0, summary)
    assert path.read_bytes() == encode_backup(node.service.machine, with_history=False)
    assert path.stat().st_mode & 0o777 == 0o600, "all values are in it"
    assert list(tmp_path.iterdir()) == [path]


def test_backup_json_output_matches_snapshot_verify(node: RestNode, tmp_path: Path) -> None:
    path = tmp_path / "today.snap"
    saved = json.loads(run_backup(path, "--output", "json", endpoints=node.url).output)
    verified = json.loads(run_cli("snapshot", "verify", path, "--output", "json").output)
    for document in (saved, verified):
        assert (document["keys"], document["revision"]) == (SAMPLE_KEY_COUNT, SAMPLE_KEY_COUNT)
        assert (document["index"], document["term"]) == (BACKUP_META.index, BACKUP_META.term)
        assert (document["cluster_id"], document["node"]) == (OWNER.cluster_id, OWNER.node_id)
        assert document["bytes"] == path.stat().st_size
    assert saved["sha256"] == verified["sha256"]


def test_backup_to_stdout_prints_summary_on_stderr(node: RestNode) -> None:
    result = run_cli("backup", "-", "--endpoints", node.url)
    assert result.exit_code == 0
    assert result.stdout_bytes == encode_backup(node.service.machine, with_history=False)
    assert result.stderr.startswith("standard output: 3,000 keys")


def test_existing_file_is_overwritten_only_with_force(node: RestNode, tmp_path: Path) -> None:
    path = tmp_path / "today.snap"
    path.write_bytes(b"yesterday's")
    result = run_backup(path, endpoints=node.url)
    assert (result.exit_code, path.read_bytes()) == (1, b"yesterday's")
    assert "--force" in result.output
    assert run_backup(path, "--force", endpoints=node.url).exit_code == 0
    assert path.read_bytes() == encode_backup(node.service.machine, with_history=False)


def test_backup_tries_next_endpoint_on_failure_before_first_byte(
    node: RestNode, serve: Serve, tmp_path: Path
) -> None:
    failures = (
        b"",
        problem(429, "too_many_requests"),
        problem(503, "no_quorum"),
        response(b"", missing_bytes=10),
    )
    failing = list(map(serve, failures))
    result = run_backup(
        tmp_path / "b", endpoints=",".join([DEAD_URL, *(endpoint.url for endpoint in failing), node.url])
    )
    assert result.exit_code == 0, result.output
    assert [endpoint.requests for endpoint in failing] == [1, 1, 1, 1]


@pytest.mark.usefixtures("no_retries")
def test_backup_exits_4_without_quorum_or_reachable_node(serve: Serve, tmp_path: Path) -> None:
    assert run_backup(tmp_path / "b", endpoints=serve(problem(503, "no_quorum")).url).exit_code == 4
    assert run_backup(tmp_path / "b", endpoints=DEAD_URL).exit_code == 4
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("missing_bytes", [10, 0], ids=["the response is cut", "the snapshot is cut"])
@pytest.mark.parametrize("size_bytes", [512, 513, 100_000, -1])
def test_truncated_download_fails_without_failover_and_leaves_no_file(
    size_bytes: int, missing_bytes: int, serve: Serve, tmp_path: Path
) -> None:
    path = tmp_path / "b"
    whole = encode_backup(make_sample_machine())
    one = serve(response(whole[:size_bytes], missing_bytes=missing_bytes))
    two = serve(response(whole))
    result = run_backup(path, endpoints=f"{one.url},{two.url}")
    assert result.exit_code == 1
    assert result.output.startswith(f"Error: {one.url}")
    assert ("No backup was made" if missing_bytes else f"{path}: corrupt at byte ") in result.output
    assert (two.requests, list(tmp_path.iterdir())) == (0, [])


def test_html_response_is_rejected_as_incomplete_backup(serve: Serve, tmp_path: Path) -> None:
    result = run_backup(tmp_path / "b", endpoints=serve(response(b"<html>" * 1000)).url)
    assert result.exit_code == 1
    assert "sent an incomplete backup" in result.output


def test_unwritable_destination_exits_1_with_reason(node: RestNode, tmp_path: Path) -> None:
    result = run_backup(tmp_path / "missing" / "b", endpoints=node.url)
    assert (result.exit_code, result.output) == (1, f"Error: {tmp_path}/missing isn't a directory\n")
    (tmp_path / "b.tmp").mkdir()
    result = run_backup(tmp_path / "b", endpoints=node.url)
    assert (result.exit_code, result.output) == (1, f"Error: {tmp_path}/b.tmp: Is a directory\n")
    assert not (tmp_path / "b").exists()


def test_backup_corrupted_on_disk_is_detected_and_removed(
    node: RestNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk accepts all writes, but stores different data."""

    def fsync(fd: int) -> None:
        with (tmp_path / "b.tmp").open("r+b") as file:
            file.seek(1000)
            file.write(b"\xff")

    monkeypatch.setattr("raftkv.backup.download.fsync_to_drive", fsync)
    result = run_backup(tmp_path / "b", endpoints=node.url)
    assert result.exit_code == 1
    assert "can't be read back" in result.output
    assert list(tmp_path.iterdir()) == []


def test_scheduled_backup_locks_directory_and_exits_0_on_sigterm(node: RestNode, tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    arguments = ["backup", "--every", "6h", "--keep", "3", str(directory), "--endpoints", node.url]
    command = [sys.executable, "-m", "raftkv", *arguments, "--timeout", f"{DEADLINE_S}s"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            summary = process.stdout.readline().decode()
            second = run_cli(*arguments)
            process.send_signal(signal.SIGTERM)
            assert process.wait(DEADLINE_S) == 0
        finally:
            process.kill()
    (path,) = directory.glob("raftkv-*")
    assert summary.startswith(f"{path}: 3,000 keys at revision 3000")
    assert path.read_bytes() == encode_backup(node.service.machine, with_history=False)
    assert second.exit_code == 1
    assert f"in use by another raftkv backup, process {process.pid}" in second.output
