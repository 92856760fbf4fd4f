"""Tests for backups to S3 servers that lack a feature, or are as strict as Amazon's."""

import os
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from pathlib import Path
from threading import Thread
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

from raftkv import Client, backup
from raftkv.backup import BackupError, s3
from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.errors import DestinationUnavailable
from raftkv.backup.s3_path import S3Path
from raftkv.backup.schedule import rotate_backups, run_backup_schedule
from raftkv.testing import LocalCluster
from tests.support.api.node import RestNode
from tests.support.backup.commands import run_cli
from tests.support.backup.files import SAMPLE_KEY_COUNT
from tests.support.backup.processes import run_backup_until
from tests.support.s3 import BUCKET, use_s3_at
from tools.harness.waiting import DEADLINE_S

CONTENT = os.urandom(2 << 20)
OBJECT = f"{BUCKET}/one"

# A server may reject a range, ignore it, or send it with status 200, as rclone does.
RANGE_BEHAVIORS = ["", "ranges", "ranges: ignored", "ranges: status"]

# An error response's status, code and message.
Refusal = tuple[int, str, str]
ACCESS_DENIED = 403, "AccessDenied", "Access Denied"
ARCHIVED = 403, "InvalidObjectState", "The operation is not valid for the object's storage class"
CONFLICT = 409, "ConditionalRequestConflict", "A conflicting conditional operation is in progress."
SLOW_DOWN = 503, "SlowDown", "Please reduce your request rate."


class Server(ThreadingHTTPServer):
    """A fake S3 server with one bucket, and without bulk deletes."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.objects: dict[str, bytes] = {}
        self.parts: dict[int, bytes] = {}
        self.lacks = ""

        # Called before each GET and PUT, which it may reject.
        self.find_refusal: Callable[[Handler], Refusal | None] = lambda _: None

        # Each PUT, including the rejected ones.
        self.puts: list[Handler] = []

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

    @property
    def has_checksum(self) -> bool:
        return "x-amz-checksum-sha256" in self.headers

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers["Content-Length"]))
        is_conditional = "If-None-Match" in self.headers
        self.server.puts.append(self)
        if refusal := self.server.find_refusal(self):
            self._refuse(*refusal)
        elif part := re.search(r"partNumber=(\d+)", self.path):
            self.server.parts[int(part[1])] = content
            self._send(200, b"", {"ETag": '"part"'})
        elif is_conditional and self.server.lacks == "conditions":
            self._refuse()
        elif is_conditional and self.name in self.server.objects:
            self._refuse(412, "PreconditionFailed")
        else:
            self.server.objects[self.name] = content
            self._send(200, b"", {"ETag": '"new"'})

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.server.lacks == "multipart uploads":
            self._refuse()
        elif "uploadId" in self.path:
            self.server.objects[self.name] = b"".join(part for _, part in sorted(self.server.parts.items()))
            self._send(200, b"<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>")
        else:
            self._send(
                200, b"<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>"
            )

    def do_DELETE(self) -> None:
        if self.server.lacks == "deletions":
            self._refuse(405, "MethodNotAllowed")
        else:
            if "uploadId" not in self.path:
                del self.server.objects[self.name]
            self._send(204, b"")

    def do_GET(self) -> None:
        if refusal := self.server.find_refusal(self):
            self._refuse(*refusal)
        elif "list-type" in self.path:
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

    def _refuse(self, status: int = 501, code: str = "NotImplemented", message: str = "") -> None:
        self._send(status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode())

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
        monkeypatch.setattr(s3, "_UPLOAD_RETRY_DELAY_S", 0)
        monkeypatch.setattr(s3, "_buckets_requiring_checksums", set())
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


def test_large_upload_reports_missing_multipart_support(server: Server, tmp_path: Path) -> None:
    server.lacks = "multipart uploads"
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


# -- what Amazon documents -----------------------------------------------------------------------------------

LARGE_CONTENT = 5 * CONTENT


def deny(server: Server, *permissions: str) -> None:
    """Deny "read" or "list". Without the latter, S3 doesn't reveal that an object is missing."""

    def find_refusal(request: Handler) -> Refusal | None:
        is_read = request.name in server.objects
        is_denied = request.command == "GET" and ("read" if is_read else "list") in permissions
        return ACCESS_DENIED if is_denied else None

    server.find_refusal = find_refusal


@pytest.mark.parametrize("denied", [(), ("read",), ("list",), ("read", "list")])
@pytest.mark.parametrize("command", ["backup", "extract"])
def test_existing_backup_is_replaced_only_with_force(
    server: Server, node: RestNode, command: str, denied: tuple[str, ...]
) -> None:
    backup_command = ["backup", OBJECT, "--endpoints", node.url]
    arguments = backup_command
    if command == "extract":
        source = Path(__file__).parents[2] / "releases/0.9.0/raft/continuous"
        arguments = ["snapshot", "extract", str(source), OBJECT]
    deny(server, *denied)
    assert run_cli(*arguments).exit_code == 0
    assert server.objects["one"]
    assert ("If-None-Match" in server.puts[0].headers) == ("list" in denied)

    server.objects["one"] = b"older"
    refused = run_cli(*arguments)
    assert (refused.exit_code, server.objects["one"]) == (1, b"older")
    assert "already exists" in refused.stderr

    assert run_cli(*backup_command, "--force").exit_code == 0
    deny(server)
    assert backup.verify(OBJECT)["keys"] == SAMPLE_KEY_COUNT


def test_large_upload_with_only_write_access_replaces_nothing(server: Server) -> None:
    deny(server, "read", "list")
    path = S3Path.from_url(OBJECT)
    server.lacks = "multipart uploads"
    with pytest.raises(BackupError, match="multipart"):
        path.upload(BytesIO(LARGE_CONTENT), may_replace=False)
    assert not server.objects

    server.lacks = ""
    path.upload(BytesIO(LARGE_CONTENT), may_replace=False)
    with pytest.raises(BackupError, match="already exists"):
        path.upload(BytesIO(LARGE_CONTENT[::-1]), may_replace=False)
    assert server.objects == {"one": LARGE_CONTENT}


def test_failed_upload_reports_empty_object_that_it_cannot_delete(server: Server) -> None:
    server.lacks = "deletions"
    server.find_refusal = lambda request: (
        ACCESS_DENIED if request.command == "GET" or "partNumber" in request.path else None
    )
    with pytest.raises(BackupError, match="An empty object, which is no backup, may remain"):
        S3Path.from_url(OBJECT).upload(BytesIO(LARGE_CONTENT), may_replace=False)
    assert server.objects == {"one": b""}


def test_empty_object_is_never_restored_and_displaces_no_backup(
    server: Server, node: RestNode, tmp_path: Path
) -> None:
    assert run_cli("backup", OBJECT, "--endpoints", node.url).exit_code == 0
    _, kept, empty, new, newer_empty = names = [f"raftkv-2026010{day}T000000Z.snap" for day in range(1, 6)]
    server.objects = dict.fromkeys(names, server.objects["one"]) | {empty: b"", newer_empty: b""}
    directory = S3Path.from_url(BUCKET)
    warnings: list[str] = []
    rotate_backups(directory, directory / new, 2, warnings.append)
    assert list(server.objects) == [kept, empty, new, newer_empty]
    assert [f"({empty}) won't be deleted: unreadable" in warning for warning in warnings] == [True]

    url = f"{BUCKET}/{newer_empty}"
    restore = "restore", url, "--id", "n1", "--cluster", "n1=127.0.0.1:1", "--data-dir", str(tmp_path)
    for command in (("snapshot", "verify", url), restore):
        refused = run_cli(*command)
        assert (refused.exit_code, "has no backup" in refused.stderr) == (1, True)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("content", [b"", b"a note", "truncated"])
def test_extract_copies_only_an_intact_backup(
    server: Server, node: RestNode, tmp_path: Path, content: bytes | str
) -> None:
    assert run_cli("backup", OBJECT, "--endpoints", node.url).exit_code == 0
    server.objects["other"] = content if isinstance(content, bytes) else server.objects["one"][:-1]
    # A directory of the same name doesn't hide a backup.
    server.objects["one/note"] = b"text"
    assert run_cli("snapshot", "extract", f"{BUCKET}/other", tmp_path / "other").exit_code == 1
    assert run_cli("snapshot", "extract", OBJECT, tmp_path / "one").exit_code == 0
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [server.objects["one"]]


def test_continuous_backup_refuses_name_at_which_a_restore_finds_a_file(
    server: Server, node: RestNode
) -> None:
    assert run_cli("backup", OBJECT, "--endpoints", node.url).exit_code == 0
    refused = run_cli("backup", "--follow", OBJECT, "--endpoints", node.url)
    assert (refused.exit_code, "a restore would read instead" in refused.stderr) == (1, True)
    assert list(server.objects) == ["one", "one/owner.raftkv"]


def test_continuous_backup_starts_if_it_may_only_read_below_its_name(server: Server) -> None:
    server.find_refusal = lambda request: ACCESS_DENIED if request.name == "one" else None
    with LocalCluster(1) as cluster:
        run_backup_until("is up to date", "--follow", OBJECT, "--endpoints", cluster.endpoints)
    assert backup.verify(OBJECT)["keys"] == 0


def upload(kind: str, name: str) -> None:
    """Upload an object through a new store, and check what it reads as."""
    content = {"segment": b"small", "chunk": CONTENT, "file": b"small", "large file": LARGE_CONTENT}[kind]
    if "file" in kind:
        path = S3Path.from_url(f"{BUCKET}/{name}")
        path.upload(BytesIO(content))
        with path.open_reader() as file:
            assert file.read() == content
    else:
        bucket = BackupBucket.from_url(BUCKET)
        bucket.create(name, content)
        assert bucket.read(name) == content


UPLOAD_KINDS = ["segment", "chunk", "file", "large file"]


@pytest.mark.parametrize("kind", UPLOAD_KINDS)
def test_uploads_have_checksums_only_once_bucket_demands_them(server: Server, kind: str) -> None:
    upload(kind, "unlocked")
    assert not any(request.has_checksum for request in server.puts)

    message = (
        "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock"
    )
    server.find_refusal = lambda request: (
        (400, "InvalidRequest", message) if request.command == "PUT" and not request.has_checksum else None
    )
    upload(kind, "first")
    upload(kind, "second")
    assert {request.has_checksum for request in server.puts if request.name == "second"} == {True}


def refuse_puts(server: Server, *refusals: Refusal) -> None:
    """Reject the next PUTs. Of a multipart upload, only the first part is affected."""
    remaining = list(refusals)

    def find_refusal(request: Handler) -> Refusal | None:
        if request.command != "PUT" or not remaining or "partNumber=2" in request.path:
            return None
        return remaining.pop(0)

    server.find_refusal = find_refusal


@pytest.mark.parametrize("kind", UPLOAD_KINDS)
def test_slow_upload_is_retried_after_503(server: Server, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    # Every request outlasts this timeout, as on a slow link.
    monkeypatch.setattr(s3, "_RETRY_CONFIG", {"retry_timeout": timedelta(0)})
    refuse_puts(server, SLOW_DOWN)
    upload(kind, "one")
    assert len(server.puts) == (3 if kind == "large file" else 2), "only the failed request is repeated"


@pytest.mark.parametrize("refusal", [CONFLICT, SLOW_DOWN])
def test_refused_write_is_retried_and_never_taken_for_existing_object(
    server: Server, refusal: Refusal
) -> None:
    bucket = BackupBucket.from_url(f"{BUCKET}/prod")
    refuse_puts(server, refusal)
    assert bucket.try_claim_ownership("a" * 16)

    refuse_puts(server, *[refusal] * s3.UPLOAD_ATTEMPTS)
    with pytest.raises(DestinationUnavailable):
        bucket.create("one", b"first")
    bucket.create("one", b"first")

    server.puts.clear()
    with pytest.raises(BackupError, match="already exists"):
        bucket.create("one", b"second")
    assert len(server.puts) == 1


@pytest.mark.parametrize(
    "name", ["ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN", "REGION", "DEFAULT_REGION"]
)
@pytest.mark.parametrize("open_url", [S3Path.from_url, BackupBucket.from_url])
@pytest.mark.usefixtures("server")
def test_line_break_in_credentials_is_named_without_their_value(
    monkeypatch: pytest.MonkeyPatch, name: str, open_url: Callable[[str], object]
) -> None:
    monkeypatch.setenv(f"AWS_{name}", "confidential\n")
    with pytest.raises(BackupError, match=f"AWS_{name} contains a line break") as raised:
        open_url(OBJECT)
    assert "confidential" not in str(raised.value)


@pytest.mark.parametrize("name", ["x#1", "x?1", "x?1#2"])
def test_continuous_backup_rejects_path_whose_end_would_be_ignored(server: Server, name: str) -> None:
    with pytest.raises(BackupError, match=f"can't contain '[{name[1]}]'"):
        BackupBucket.from_url(f"{BUCKET}/{name}")

    # A single backup's name is taken literally.
    upload("file", name)
    assert list(map(unquote, server.objects)) == [name]


def test_archived_backup_is_named_and_kept_while_others_rotate(server: Server, node: RestNode) -> None:
    assert run_cli("backup", OBJECT, "--endpoints", node.url).exit_code == 0
    archived, _, newest = names = [f"raftkv-2026010{day}T000000Z.snap" for day in (1, 2, 3)]
    server.objects = dict.fromkeys(names, server.objects["one"])
    server.find_refusal = lambda request: ARCHIVED if request.name == archived else None
    directory = S3Path.from_url(BUCKET)
    warnings: list[str] = []
    rotate_backups(directory, directory / newest, 1, warnings.append)
    assert list(server.objects) == [archived, newest]
    assert [f"({archived}) won't be deleted: archived" in warning for warning in warnings] == [True]

    with pytest.raises(BackupError, match=r"is archived.*Retrieve it"):
        backup.verify(f"{BUCKET}/{archived}")
    assert "already exists" in run_cli("backup", f"{BUCKET}/{archived}", "--endpoints", node.url).stderr


def store_four_backups(server: Server, node: RestNode) -> list[str]:
    assert run_cli("backup", OBJECT, "--endpoints", node.url).exit_code == 0
    names = [f"raftkv-2026010{day}T000000Z.snap" for day in (1, 2, 3, 4)]
    server.objects = dict.fromkeys(names, server.objects["one"])
    return names


@pytest.mark.parametrize(
    "refusal",
    [ACCESS_DENIED, (400, "KMS.DisabledException", "The key is disabled"), (500, "InternalError", "Lost")],
)
def test_backup_that_server_cannot_read_is_kept_while_others_rotate(
    server: Server, node: RestNode, refusal: Refusal
) -> None:
    _, unreadable, _, newest = store_four_backups(server, node)
    server.find_refusal = lambda request: refusal if request.name == unreadable else None
    directory = S3Path.from_url(BUCKET)
    warnings: list[str] = []
    rotate_backups(directory, directory / newest, 1, warnings.append)
    assert list(server.objects) == [unreadable, newest]
    assert [f"({unreadable}) won't be deleted: unreadable" in warning for warning in warnings] == [True]


def test_rotation_deletes_nothing_if_server_becomes_unavailable(server: Server, node: RestNode) -> None:
    names = store_four_backups(server, node)
    requested: set[str] = set()

    def fail_from_second_backup_on(request: Handler) -> Refusal | None:
        requested.add(request.name)
        return SLOW_DOWN if names[1] in requested else None

    server.find_refusal = fail_from_second_backup_on
    directory = S3Path.from_url(BUCKET)
    with pytest.raises(DestinationUnavailable):
        rotate_backups(directory, directory / names[-1], 1, pytest.fail)
    assert list(server.objects) == names
