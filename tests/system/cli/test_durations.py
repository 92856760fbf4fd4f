"""Tests for duration formats in the blocking client, the CLI and the REST API."""

from contextlib import closing
from datetime import timedelta

import msgspec
from click.testing import CliRunner
from structlog.testing import capture_logs

from raftkv import Client
from raftkv.cli import main
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.loop_thread import LoopThread


def test_client_cli_and_rest_accept_durations_with_or_without_unit() -> None:
    with closing(LoopThread()) as thread, closing(RestNode(thread)) as node, capture_logs():
        with Client(node.url, timeout="2m", learn=False) as client:
            for ttl in (3600, "1h", "3600", timedelta(hours=1)):
                assert client.grant(ttl, timeout=timedelta(minutes=2)).ttl_s == 3600
                client.put("k", "v", ttl=ttl)
                client.lock("l", ttl=ttl, wait="1s")
        for text in ("30", "30s", "0.5m"):
            arguments = [
                "lease",
                "grant",
                text,
                "--endpoints",
                node.url,
                "--timeout",
                "120",
                "--output",
                "json",
            ]
            result = CliRunner().invoke(main, arguments)
            assert msgspec.json.decode(result.stdout)["ttl_ms"] == 30_000, result.output
        with Connection(node) as connection:
            for ttl_json in (b"30", b'"30s"', b'"30"'):
                reply = connection.request("POST", "/v1/leases?timeout=60", body=b'{"ttl": %s}' % ttl_json)
                assert reply.json["ttl_ms"] == 30_000
