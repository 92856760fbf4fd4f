"""Tests for slow, interrupted and dead S3 connections, and for misconfigured endpoints."""

import os
import socket
import ssl
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread

import pytest

from raftkv.backup import BackupError, s3
from raftkv.backup.continuous.bucket import BackupBucket
from tests.support.s3 import use_s3_at
from tests.support.signals import require_signal_handling_before
from tools.harness.certificates import node_files

CONTENT = os.urandom(300_000)


class Server(ThreadingHTTPServer):
    """A fake S3 server that stores one object."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.content = b""
        self.breaks = self.checks_before_upload = 0
        self.is_dead = False
        self.checked = Event()
        self.closed = Event()
        self.tls: ssl.SSLContext | None = None

    def get_request(self) -> tuple[socket.socket, object]:
        accepted, address = super().get_request()
        return self.tls.wrap_socket(accepted, server_side=True) if self.tls else accepted, address


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_PUT(self) -> None:
        if self.server.checks_before_upload:
            self.server.checked.wait()
        self.server.content = self.rfile.read(int(self.headers["Content-Length"]))
        self._begin(200, 0)

    def do_HEAD(self) -> None:
        self.server.checks_before_upload -= 1
        if not self.server.checks_before_upload:
            self.server.checked.set()
        self._begin(404, 0)

    def do_GET(self) -> None:
        # Count before responding, because the test continues as soon as it has the response.
        body = self.server.content[: 10 if self.server.breaks else None]
        self.server.breaks = max(0, self.server.breaks - 1)
        self._begin(200, len(self.server.content))
        self.wfile.write(body)

    def _begin(self, status: int, size_bytes: int) -> None:
        if self.server.is_dead:
            self.server.closed.wait()
        self.send_response(status)
        self.send_header("Content-Length", str(size_bytes))
        self.send_header("ETag", '"1"')
        self.end_headers()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    with Server() as server:
        use_s3_at(f"127.0.0.1:{server.server_port}", monkeypatch)
        monkeypatch.setattr(s3, "_RETRY_CONFIG", {"max_retries": 0})
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.closed.set()
        server.checked.set()
        server.shutdown()


@pytest.mark.usefixtures("server")
def test_s3_client_has_30s_read_timeout_and_1_day_total_timeout() -> None:
    options = s3.create_s3_store("s3://a/b").client_options
    assert options is not None
    assert (options["timeout"], options["read_timeout"]) == ("1day", "30s")


def test_slow_upload_does_not_time_out_while_server_responds_to_probes(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = BackupBucket.from_url("s3://a/b")
    monkeypatch.setattr(s3, "STALL_TIMEOUT_S", 0.02)
    server.checks_before_upload = 5
    bucket.create("one", CONTENT)
    assert bucket.read("one") == CONTENT


def test_signal_handler_runs_during_upload_if_upload_thread_gets_signal(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3, "STALL_TIMEOUT_S", 3600)
    with require_signal_handling_before(s3.S3Store.put) as put:
        monkeypatch.setattr(s3.S3Store, "put", put)
        BackupBucket.from_url("s3://a/b").create("one", CONTENT)


def test_interrupted_download_is_retried_up_to_three_times(server: Server) -> None:
    bucket = BackupBucket.from_url("s3://a/b")
    bucket.create("one", CONTENT)
    server.breaks = 3
    assert bucket.read("one") == CONTENT
    server.breaks = 4
    with pytest.raises(BackupError, match="was interrupted"):
        bucket.read("one")


def test_listing_and_upload_time_out_when_server_does_not_respond(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3, "STALL_TIMEOUT_S", 0.05)
    server.is_dead = True
    bucket = BackupBucket.from_url("s3://a/b")
    for call in (
        bucket.list_object_sizes,
        lambda: bucket.create("one", b""),
        lambda: bucket.create("one", CONTENT),
    ):
        with pytest.raises(BackupError, match=r"doesn't respond\. Check the network"):
            call()


def test_private_ca_fails_with_hint_until_aws_ca_bundle_is_set(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = node_files()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    server.tls = context
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{server.server_port}")
    with pytest.raises(BackupError, match=r"isn't trusted\. Set AWS_CA_BUNDLE"):
        BackupBucket.from_url("s3://a/b").list_object_sizes()
    monkeypatch.setenv("HOME", str(files.ca.parent))
    monkeypatch.setenv("AWS_CA_BUNDLE", f"~/{files.ca.name}")
    BackupBucket.from_url("s3://a/b").create("one", CONTENT)


def test_non_s3_unreachable_or_invalid_endpoint_raises_specific_error(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.content = b"<html><p>Welcome</html>"
    endpoints = {
        f"http://127.0.0.1:{server.server_port}": "doesn't respond like an S3 server",
        "http://127.0.0.1:1": "refuses the connection",
        "ftp://127.0.0.1": "must be a URL such as",
    }
    for endpoint, message in endpoints.items():
        monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
        with pytest.raises(BackupError, match=message):
            BackupBucket.from_url("s3://a/b").list_object_sizes()
