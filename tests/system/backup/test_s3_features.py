"""Tests for backups to servers with a partial S3 API: they succeed, or report the missing feature."""

from __future__ import annotations

import os
from collections.abc import Iterator
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import parse_qs, urlsplit

import pytest

from raftkv import Client, backup
from raftkv.backup import BackupError, s3
from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.s3_path import S3Path
from raftkv.backup.schedule import run_backup_schedule
from tests.support.api.node import RestNode
from tests.support.backup.commands import run_cli
from tests.support.backup.files import SAMPLE_KEY_COUNT
from tests.support.s3 import BUCKET, use_s3_at
from tools.harness.waiting import DEADLINE_S

CONTENT = os.urandom(2 << 20)
OBJECT = f"{BUCKET}/one"

# A server may reject a range, ignore it, or send it with status 200, as rclone does.
RANGE_BEHAVIORS = ["", "ranges", "ranges: ignored", "ranges: status"]


class Server(ThreadingHTTPServer):
    """A fake S3 server with one bucket, and without bulk deletes or multipart uploads."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.objects: dict[str, bytes] = {}
        self.lacks = ""

        # The next downloads are truncated after these numbers of bytes.
        self.breaks: list[int] = []

        # The start offset of each download.
        self.sent_from: list[int] = []

    def handle_error(self, *_: object) -> None:
        """Clients close the connection when they have read enough."""


class Handler(BaseHTTPRequestHandler):
    server: Server

    @property
    def name(self) -> str:
        return urlsplit(self.path).path.removeprefix("/backups/")

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers["Content-Length"]))
        is_conditional = "If-None-Match" in self.headers
        if is_conditional and self.server.lacks == "conditions":
            self._refuse()
        elif is_conditional and self.name in self.server.objects:
            self._refuse(412, "PreconditionFailed")
        else:
            self.server.objects[self.name] = content
            self._send(200, b"", {"ETag": '"new"'})

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self._refuse()

    def do_DELETE(self) -> None:
        if self.server.lacks == "deletions":
            self._refuse(405, "MethodNotAllowed")
        else:
            del self.server.objects[self.name]
            self._send(204, b"")

    def do_GET(self) -> None:
        if "list-type" in self.path:
            self._list()
        elif self.name not in self.server.objects:
            self._refuse(404, "NoSuchKey")
        elif "Range" in self.headers and self.server.lacks == "ranges":
            self._refuse()
        else:
            self._send_object(self.server.objects[self.name])

    def _list(self) -> None:
        if self.server.lacks == "listings":
            self._refuse()
            return
        (prefix,) = parse_qs(urlsplit(self.path).query).get("prefix", [""])
        entries = "".join(
            f"<Contents><Key>{name}</Key><Size>{len(content)}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for name, content in self.server.objects.items()
            if name.startswith(prefix) and self.server.lacks != "listings: empty"
        )
        self._send(200, f"<ListBucketResult>{entries}</ListBucketResult>".encode())

    def _send_object(self, content: bytes) -> None:
        headers = {"ETag": f'"{sha256(content).hexdigest()}"'}
        status = 200
        first = 0
        if "Range" in self.headers and self.server.lacks != "ranges: ignored":
            first = int(self.headers["Range"].removeprefix("bytes=").partition("-")[0])
            headers["Content-Range"] = f"bytes {first}-{len(content) - 1}/{len(content)}"
            status = 200 if self.server.lacks == "ranges: status" else 206
        self.server.sent_from.append(first)
        is_used = "Range" not in self.headers or status == 206
        sent_bytes = self.server.breaks.pop(0) if self.server.breaks and is_used else None
        self._send(status, content[first:], headers, sent_bytes)

    def _refuse(self, status: int = 501, code: str = "NotImplemented") -> None:
        self._send(status, f"<Error><Code>{code}</Code></Error>".encode())

    def _send(
        self, status: int, body: bytes, headers: dict[str, str] | None = None, sent_bytes: int | None = None
    ) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body[:sent_bytes])

    def log_message(self, *_: object) -> None:
        """The log would be mixed with the output of commands."""


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    with Server() as server:
        use_s3_at(f"127.0.0.1:{server.server_port}", monkeypatch)
        monkeypatch.setattr(s3, "_RETRY_CONFIG", {"max_retries": 0})
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("lacks", [*RANGE_BEHAVIORS, "listings", "conditions", "deletions"])
def test_single_backup_needs_only_plain_s3_get_and_put(server: Server, node: RestNode, lacks: str) -> None:
    server.lacks = lacks
    assert run_cli("backup", OBJECT, "--endpoints", node.url).exit_code == 0
    assert backup.verify(OBJECT)["keys"] == SAMPLE_KEY_COUNT


@pytest.mark.parametrize("lacks", RANGE_BEHAVIORS)
def test_reader_seeks_to_any_offset_with_or_without_range_support(server: Server, lacks: str) -> None:
    server.lacks = lacks
    server.objects["one"] = CONTENT
    with S3Path.from_url(OBJECT).open_reader() as file:
        for offset in (0, 1_000_000, 2_000_000, 5, len(CONTENT) - 7, len(CONTENT) + 1):
            file.seek(offset)
            assert file.read(50_000) == CONTENT[offset : offset + 50_000]

    # Without range support, extra requests only detect that, or seek backward.
    if lacks:
        assert len(server.sent_from) <= 4
    else:
        assert 1_000_000 in server.sent_from


@pytest.mark.parametrize("lacks", RANGE_BEHAVIORS)
def test_interrupted_download_resumes_only_while_making_progress(server: Server, lacks: str) -> None:
    server.lacks = lacks
    server.objects["one"] = CONTENT
    server.breaks = [50_000 * number for number in range(1, 7)]
    with S3Path.from_url(OBJECT).open_reader() as file:
        assert file.read() == CONTENT
    assert not server.breaks

    server.breaks = [10] * s3.DOWNLOAD_ATTEMPTS
    with S3Path.from_url(OBJECT).open_reader() as file, pytest.raises(BackupError, match="was interrupted"):
        file.read()


@pytest.mark.parametrize("lacks", RANGE_BEHAVIORS)
def test_download_fails_if_object_is_replaced_midway(server: Server, lacks: str) -> None:
    server.lacks = lacks
    server.objects["one"] = CONTENT
    server.breaks = [50_000]
    with S3Path.from_url(OBJECT).open_reader() as file:
        server.objects["one"] = CONTENT[::-1]
        with pytest.raises(BackupError, match="replaced during the download"):
            file.read()


@pytest.mark.usefixtures("server")
def test_large_upload_reports_missing_multipart_support(tmp_path: Path) -> None:
    (path := tmp_path / "large").write_bytes(bytes(s3.PART_BYTES + 1))
    with path.open("rb") as file, pytest.raises(BackupError, match="doesn't support multipart uploads"):
        S3Path.from_url(OBJECT).upload(file)


def back_up_twice(node: RestNode) -> list[str]:
    """Run two scheduled backups with a retention of one, and return the warnings."""
    saved: list[object] = []
    warnings: list[str] = []

    def save(path: S3Path) -> None:
        saved.append(backup.save(client, str(path)))

    def exit_when_done() -> None:
        if len(saved) == 2:
            raise SystemExit

    directory = S3Path.from_url(f"{BUCKET}/nightly")
    with Client(node.url, timeout=DEADLINE_S) as client, pytest.raises(SystemExit):
        run_backup_schedule(
            save,
            directory,
            0.001,
            1,
            exit_if_signaled=exit_when_done,
            inform=pytest.fail,
            warn=warnings.append,
        )
    return warnings


@pytest.mark.parametrize("lacks", [*RANGE_BEHAVIORS, "conditions"])
def test_backup_rotation_needs_neither_range_requests_nor_conditional_writes(
    server: Server, node: RestNode, lacks: str
) -> None:
    server.lacks = lacks
    assert back_up_twice(node) == []
    assert len(server.objects) == 1


@pytest.mark.parametrize(
    ("lacks", "warning"), [("deletions", "can't delete objects"), ("listings: empty", "The listing of")]
)
def test_backup_rotation_warns_if_delete_fails_or_listing_is_empty(
    server: Server, node: RestNode, lacks: str, warning: str
) -> None:
    server.lacks = lacks
    assert warning in back_up_twice(node)[-1]


def test_scheduled_backup_exits_1_if_listing_is_unsupported(server: Server, node: RestNode) -> None:
    server.lacks = "listings"
    failed = run_cli("backup", "--every", "1h", f"{BUCKET}/nightly", "--endpoints", node.url)
    assert failed.exit_code == 1
    assert "can't list objects" in failed.stderr


@pytest.mark.parametrize(
    ("lacks", "message"),
    [
        ("conditions", "If-None-Match"),
        ("listings", "can't list objects"),
        ("listings: empty", "listing lacks"),
    ],
)
def test_claiming_bucket_ownership_fails_without_conditional_writes_or_listing(
    server: Server, lacks: str, message: str
) -> None:
    server.lacks = lacks
    with pytest.raises(BackupError, match=message):
        BackupBucket.from_url(f"{BUCKET}/prod").try_claim_ownership("a" * 16)


def test_backup_bucket_needs_neither_range_requests_nor_bulk_deletes(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.lacks = "ranges"

    # This variable may be meant for another program.
    monkeypatch.setenv("AWS_CONDITIONAL_PUT", "disabled")
    bucket = BackupBucket.from_url(f"{BUCKET}/prod")
    assert bucket.try_claim_ownership("a" * 16)
    bucket.create("one", CONTENT)
    assert bucket.read("one") == CONTENT
    bucket.delete(["one"])
    assert list(bucket.list_object_sizes()) == ["owner.raftkv"]
