"""Tests for CLI commands on real connections that break. Other failures are tested in memory."""

import pytest

from tests.support.api.node import LoopThread, RestNode
from tests.support.cli.faults import (
    CLOSE_AFTER_EXECUTING,
    CLOSE_BEFORE_EXECUTING,
    DEAD_URL,
    FORWARD_HEADERS_ONLY,
    GARBAGE,
    TRUNCATE_RESPONSE,
    Fault,
    faulty_nodes,
)
from tests.support.cli.run_commands import run_at


@pytest.mark.parametrize(
    "fault", [CLOSE_BEFORE_EXECUTING, CLOSE_AFTER_EXECUTING, TRUNCATE_RESPONSE, GARBAGE], ids=str
)
def test_after_broken_connection_read_fails_over_but_write_exits_3_without_retry(
    thread: LoopThread, fault: Fault
) -> None:
    with faulty_nodes(thread, fault, None) as (one, two):
        two.store.put(b"k", b"v", None)
        endpoints = f"{DEAD_URL},{one.url},{two.url}"
        assert run_at(endpoints, "get", "k").stdout == "v"
        one.passes_reads = True
        assert run_at(endpoints, "put", "k", "w").exit_code == 3
        assert [sum(request.startswith("PUT") for request in node.requests) for node in (one, two)] == [1, 0]


def test_body_rejected_during_upload_exits_1_with_limit_error(thread: LoopThread) -> None:
    with faulty_nodes(thread, FORWARD_HEADERS_ONLY) as (node,):
        result = run_at(node.url, "put", "k", "-", stdin=b"x" * (16 << 20))
    assert (result.exit_code, "over the limit" in result.stderr) == (1, True), result.stderr


def test_https_url_for_plaintext_node_exits_4_and_suggests_http(node: RestNode) -> None:
    result = run_at(node.url.replace("http:", "https:"), "put", "k", "v")
    assert result.exit_code == 4
    assert "this node doesn't use TLS: write http:// instead of https://" in result.stderr
