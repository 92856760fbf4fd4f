"""Large responses of other groups are passed on piece by piece."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftkv.base.packed_headers import unpack_headers
from raftkv.errors import TimedOut
from tests.support.api.client import Connection, request_bytes
from tests.support.api.groups import KEY, Groups

VALUE = bytes(range(256)) * 4096


@pytest.fixture
def client(groups: Groups) -> Connection:
    """Of the group that doesn't have the value."""
    groups.move("g2")
    groups.other.store.put(KEY.encode(), VALUE, None)
    return Connection(groups.home)


def test_the_connection_can_be_used_again(client: Connection) -> None:
    with client:
        assert [client.request("GET", f"/v1/kv/{KEY}").body == VALUE for _ in range(2)] == [True, True]


def test_headers(groups: Groups, client: Connection) -> None:
    with client:
        replies = [client.request(method, f"/v1/kv/{KEY}") for method in ("HEAD", "GET")]
    expected = str(len(VALUE)), groups.home.service.cluster_id
    assert [(each.headers["content-length"], each.headers["raftkv-cluster"]) for each in replies] == [
        expected
    ] * 2


def test_no_error_becomes_a_part_of_the_value(
    groups: Groups, client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    others: Any = groups.home.service.other_groups
    send = others.send

    async def break_off() -> AsyncIterator[bytes]:
        yield VALUE[:100]
        raise TimedOut("the other node has died")

    async def send_and_break_off(*arguments: Any) -> Any:
        return (await send(*arguments))._replace(chunks=break_off())

    monkeypatch.setattr(others, "send", send_and_break_off)
    with client:
        client.send(request_bytes("GET", f"/v1/kv/{KEY}"))
        assert b"".join(client.lines()).endswith(VALUE[:100])


def test_packed_headers_are_those_of_the_node_that_was_asked(groups: Groups, client: Connection) -> None:
    with client:
        reply = client.request("GET", f"/v1/kv/{KEY}", [("Prefer", "raftkv-packed")])
    found = unpack_headers(reply.headers)
    assert [name for name in reply.headers if name.startswith("raftkv-")] == ["raftkv-packed"]
    assert (found["raftkv-cluster"], found["raftkv-forwarded"]) == (groups.home.service.cluster_id, "g2")
    assert (found["raftkv-revision"], reply.body) == (str(groups.other.store.revision), VALUE)
