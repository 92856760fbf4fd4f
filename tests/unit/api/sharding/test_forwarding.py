"""Tests for streaming large responses that are forwarded from another group."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftkv.errors import TimedOut
from raftkv.protocol.packed_headers import unpack_headers
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.groups import KEY, GroupPair

VALUE = bytes(range(256)) * 4096


@pytest.fixture
def client(groups: GroupPair) -> Connection:
    """Connect to the group that doesn't own the value."""
    groups.move("g2")
    groups.other.store.put(KEY.encode(), VALUE, None)
    return Connection(groups.home)


def test_connection_is_reusable_after_large_forwarded_response(client: Connection) -> None:
    with client:
        assert [client.request("GET", f"/v1/kv/{KEY}").body == VALUE for _ in range(2)] == [True, True]


def test_forwarded_head_and_get_report_content_length_and_local_cluster_id(
    groups: GroupPair, client: Connection
) -> None:
    with client:
        replies = [client.request(method, f"/v1/kv/{KEY}") for method in ("HEAD", "GET")]
    expected = str(len(VALUE)), groups.home.service.cluster_id
    assert [(reply.headers["content-length"], reply.headers["raftkv-cluster"]) for reply in replies] == [
        expected
    ] * 2


def test_upstream_error_is_not_appended_to_partly_sent_value(
    groups: GroupPair, client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    others: Any = groups.home.service.other_groups
    send = others.send

    async def failing_chunks() -> AsyncIterator[bytes]:
        yield VALUE[:100]
        raise TimedOut("the other node has died")

    async def send_with_failing_body(*arguments: Any) -> Any:
        return (await send(*arguments))._replace(chunks=failing_chunks())

    monkeypatch.setattr(others, "send", send_with_failing_body)
    with client:
        client.send(encode_http_request("GET", f"/v1/kv/{KEY}"))
        assert b"".join(client.read_lines()).endswith(VALUE[:100])


def test_raftkv_packed_response_header_has_local_cluster_id_and_revision_of_owning_group(
    groups: GroupPair, client: Connection
) -> None:
    with client:
        reply = client.request("GET", f"/v1/kv/{KEY}", [("Prefer", "raftkv-packed")])
    headers = unpack_headers(reply.headers)
    assert [name for name in reply.headers if name.startswith("raftkv-")] == ["raftkv-packed"]
    assert (headers["raftkv-cluster"], headers["raftkv-forwarded"]) == (groups.home.service.cluster_id, "g2")
    assert (headers["raftkv-revision"], reply.body) == (str(groups.other.store.revision), VALUE)
