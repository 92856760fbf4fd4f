"""Requests that would take too much work get 413 ``too_costly``, if possible before they enter the
log.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from math import inf
from typing import Any

import msgspec
import pytest

from raftkv.errors import NoQuorum
from raftkv.state_machine.commands.cost import DELETE_PAGE_KEYS, SHORT_COMMAND_COST
from raftkv.state_machine.idempotency.numbered_keys import format_sequenced_key
from tests.support.api.client import Connection, Reply
from tests.support.api.node import LIMITS, RestNode
from tests.support.state_machine.encoded import encode_puts
from tests.support.virtual_time import MemoryLoop

KEYS = 15_000


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    node = RestNode(
        loop,
        replace(LIMITS, max_request_bytes=2 << 20, max_value_bytes=1 << 20, work_budget=SHORT_COMMAND_COST),
    )
    yield node
    node.close()


@pytest.fixture
def full(node: RestNode, loop: MemoryLoop) -> RestNode:
    for start in range(0, KEYS, 1_000):
        puts = [(b"jobs/%06d" % number, b"x") for number in range(start, start + 1_000)]
        loop.run(node.service.propose(encode_puts(puts)))
    return node


def post(client: Connection, path: str, document: dict[str, Any], key: str | None = None) -> Reply:
    headers = [] if key is None else [("Idempotency-Key", key)]
    return client.request("POST", path, headers, msgspec.json.encode(document))


ALL = {"key": "jobs/", "end": "jobs0", "target": "version", "op": ">", "value": 0}
ONE = {"key": "a", "target": "exists"}
PUT = {"put": {"key": "a", "value": "b"}}
RANGE = {"get": {"prefix": "a", "limit": 1}}


def test_what_costs_too_much(full: RestNode, client: Connection) -> None:
    proposed = full.service.seq
    in_advance = [
        client.request("DELETE", "/v1/kv?prefix=jobs/"),
        post(client, "/v1/txn", {"then": [{"delete": {"prefix": "jobs/"}}]}),
        post(client, "/v1/txn", {"then": [PUT] * 334}),
        client.request("DELETE", "/v1/kv?start=jobs/&end=jobs/002650"),
        post(client, "/v1/txn", {"if": [ONE], "then": [RANGE] * 51, "else": [PUT] * 333}),
    ]
    assert full.service.seq == proposed, "the log never sees it"
    in_the_log = [
        post(client, "/v1/txn", {"if": [ALL] * 60, "then": [{"put": {"key": "a", "value": "b"}}]}),
        post(client, "/v1/txn", {"if": [ALL], "then": [{"delete": {"prefix": "jobs/"}}]}),
    ]
    for reply in in_advance + in_the_log:
        assert (reply.status, reply.json["code"]) == (413, "too_costly")
        assert reply.json["outcome"] == "not_applied"
        assert any(word in reply.json["detail"] for word in ("plit", "pages"))
    assert client.request("GET", "/v1/kv?prefix=&count=true&limit=0").json["count"] == KEYS


def test_fewer_keys_with_ttls_can_be_deleted_at_once(node: RestNode, client: Connection) -> None:
    puts = [{"put": {"key": f"session/{number:03d}", "value": "", "ttl": "9m"}} for number in range(600)]
    assert post(client, "/v1/batch", {"ops": puts}).status == 200
    detail = client.request("DELETE", "/v1/kv?prefix=session/").json["detail"]
    assert "1300 short keys (550 with leases or TTLs)" in detail
    assert client.request("DELETE", "/v1/kv?start=session/&end=session/550").json["deleted"] == 550


def test_only_what_is_certain_is_rejected_in_advance(full: RestNode, client: Connection) -> None:
    delete_all = {"delete": {"prefix": "jobs/"}}
    for document in (
        {"if": [ONE], "then": [delete_all, *[PUT] * 400]},
        {"else": [delete_all, *[PUT] * 400]},
        {"then": [PUT] * 333},
        {"then": [{"delete": {"start": "jobs/", "end": "jobs/000700"}}] * 2},
    ):
        assert post(client, "/v1/txn", document).status == 200


def test_transactions_in_a_batch_do_not_share_a_budget(client: Connection) -> None:
    txn = {"txn": {"if": [{**ONE, "key": "none", "value": False}], "then": [PUT] * 300}}
    results = post(client, "/v1/batch", {"ops": [PUT, txn, txn, PUT]}).json["results"]
    assert [next(iter(each)) for each in results] == ["put", "txn", "txn", "put"]


def test_a_transaction_in_a_batch_has_no_more_operations(client: Connection) -> None:
    assert post(client, "/v1/batch", {"ops": [{"txn": {"else": [PUT] * 500}}, *[PUT] * 600]}).status == 200
    assert post(client, "/v1/batch", {"ops": [PUT, {"txn": {"else": [PUT] * 501}}]}).status == 413


def test_an_error_within_a_batch_is_only_about_its_operation(full: RestNode, client: Connection) -> None:
    put, deletion = post(client, "/v1/batch", {"ops": [PUT, {"delete": {"prefix": "jobs/"}}]}).json["results"]
    assert put["put"]["created"]
    assert "Nothing was changed" not in deletion["error"]["detail"]


def test_a_batch_may_be_larger_than_a_command(node: RestNode, client: Connection) -> None:
    """It is applied in parts, and retried in parts."""
    puts = [{"put": {"key": f"{number:05d}", "value": "x"}} for number in range(9_000)]
    operations = [*puts, *[{"increment": {"key": "n"}}] * 1_000]
    first = post(client, "/v1/batch", {"ops": operations}, key="k")
    assert first.status == 200
    results = first.json["results"]
    assert [each["put"]["revision"] for each in results[:9_000]] == list(range(1, 9_001))
    assert [each["increment"]["value"] for each in results[9_000:]] == list(range(1, 1_001))
    assert len(node.service.commands) > 3
    again = post(client, "/v1/batch", {"ops": operations}, key="k")
    assert (again.json["revision"], again.json["results"]) == (first.json["revision"], None)
    assert client.request("GET", "/v1/kv/n").body == b"1000"
    assert post(client, "/v1/batch", {"ops": [*operations, puts[0]]}).status == 413


def test_the_parts_of_a_clients_batch_are_forgotten_with_its_next_one(
    node: RestNode, client: Connection
) -> None:
    operations = [{"increment": {"key": "n"}}] * 1_000
    for number in (1, 2, 3):
        key = format_sequenced_key("0123456789abcdef" * 2, number, number)
        for _ in range(2):
            assert post(client, "/v1/batch", {"ops": operations}, key=key).status == 200
    assert client.request("GET", "/v1/kv/n").body == b"3000"
    assert len(node.service.machine.idempotency_keys) == 0
    assert all(len(row.results) == 1 for row in node.service.machine.client_sessions.export_sessions())


def test_a_batch_that_fails_in_the_middle_says_how_far_it_came(
    node: RestNode, client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its first part was applied, so "not applied" would be wrong."""
    assert post(client, "/v1/batch", {"ops": [{"delete": {"key": "a"}}]}).status == 200
    propose = node.service.propose
    calls = []

    def fail_second(command: bytes, deadline: float) -> Any:
        calls.append(command)
        if len(calls) == 2:
            raise NoQuorum("no leader")
        return propose(command, deadline)

    monkeypatch.setattr(node.service, "propose", fail_second)
    puts = [{"put": {"key": f"{number:05d}", "value": "x"}} for number in range(7_000)]
    reply = post(client, "/v1/batch", {"ops": puts})
    assert (reply.status, reply.json["outcome"]) == (503, "unknown")
    keys = client.request("GET", "/v1/kv?prefix=&count=true&limit=0").json["count"]
    assert 0 < keys < 7_000
    assert f"first {keys} operations were applied" in reply.json["detail"]


def test_a_range_is_deleted_in_pages(full: RestNode, client: Connection) -> None:
    deleted = []
    while not deleted or deleted[-1]["more"]:
        deleted.append(client.request("DELETE", f"/v1/kv?prefix=jobs/&limit={DELETE_PAGE_KEYS}").json)
    assert [each["deleted"] for each in deleted] == [DELETE_PAGE_KEYS] * (KEYS // DELETE_PAGE_KEYS)
    assert client.request("DELETE", "/v1/kv?prefix=jobs/").json["deleted"] == 0
    assert client.request("DELETE", f"/v1/kv?prefix=jobs/&limit={DELETE_PAGE_KEYS + 1}").status == 400


def test_results_that_are_too_large_to_keep(node: RestNode, client: Connection) -> None:
    """The command is done once all the same, and who asks again is told so."""
    client.request("PUT", "/v1/kv/big", body=b"v" * 100_000)
    count = {"increment": {"key": "n"}}
    read = {"get": {"key": "big"}}
    for path, document in (("/v1/txn", {"then": [count, read]}), ("/v1/batch", {"ops": [count, read]})):
        first = post(client, path, document, key=path)
        again = post(client, path, document, key=path)
        assert (first.status, again.status) == (200, 200)
        assert len(first.json["results"]) == 2
        assert again.json["results"] is None
        assert again.json["revision"] == first.json["revision"]
        assert f"revision {first.json['revision']}" in again.json["detail"]
    assert client.request("GET", "/v1/kv/n").body == b"2"


def test_all_items_that_may_be_asked_for_can_be_had(full: RestNode, client: Connection) -> None:
    ranges = [{"get": {"prefix": "jobs/", "limit": 1_000}}] * 2
    for path, document in (("/v1/txn", {"then": ranges}), ("/v1/batch", {"ops": ranges})):
        reply = post(client, path, document)
        assert [len(each["get"]["items"]) for each in reply.json["results"]] == [1_000] * 2


def test_all_parts_of_a_batch_together_return_no_more_than_one_request(
    client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.database.large_requests.MAX_READ_BYTES", 6_000)
    put = {"put": {"key": "k", "value": "0123456789"}}
    get = {"get": {"key": "k"}}
    results = post(client, "/v1/batch", {"ops": [put, *[get] * 900, put]}).json["results"]
    assert [next(iter(each)) for each in results] == ["put", *["get"] * 600, *["error"] * 300, "put"]
    assert results[-2]["error"]["code"] == "too_large"
    # A transaction that was applied must not look as if it had failed.
    outcome = post(client, "/v1/batch", {"ops": [*[get] * 600, {"txn": {"then": [put, get]}}]}).json
    assert outcome["results"] is None
    assert "was applied" in outcome["detail"]


def test_accounts_are_deleted_although_that_exceeds_the_work_budget(node: RestNode) -> None:
    known = node.service.database.accounts

    async def check() -> None:
        await known.put_role("reader", [], deadline=inf)
        for number in range(350):
            await known.put_user(f"u{number}", roles=["reader"], password_hash=None, deadline=inf)
        for _ in range(2_700):
            await known.create_token("u0", ttl_s=None, description="", deadline=inf)
        assert await known.delete_role("reader", deadline=inf)
        assert await known.delete_user("u0", deadline=inf)

    node.run(check())
    assert not [user for user in known.iter_users() if "reader" in user.roles]
    assert not [token for token in known.iter_tokens() if token.user == "u0"]
