"""Property test for key permissions: a user reads and changes only the keys that their roles permit."""

from collections.abc import Iterator
from math import inf
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.database.auth.permissions import Action, Permission
from raftkv.state_machine.commands.commands import GrantLease
from tests.support.api.accounts import ROOT_TOKEN, bearer
from tests.support.api.client import Connection, Headers
from tests.support.api.node import RestNode
from tests.support.scale import examples
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_put

HIDDEN = ("b", "own", "own0", "z", "\x01", "\0lock/b\0x", "\0service/b\0x")
KEYS = st.sampled_from(["own/a", "own/b", "own/", "own/\uffff", "", *HIDDEN])
LEASE = 7

# Invalid keys fail the whole request.
VALID_KEYS = st.sampled_from(["own/a", "own/b", "own/", "b", "own0", "z"])
RANGES = st.fixed_dictionaries({"prefix": VALID_KEYS}) | st.fixed_dictionaries(
    {"start": VALID_KEYS}, optional={"end": VALID_KEYS}
)
KEY = st.fixed_dictionaries({"key": VALID_KEYS})
PUTS = st.fixed_dictionaries({"key": VALID_KEYS, "value": st.just("v")}, optional={"lease": st.just(LEASE)})
COMPARES = st.fixed_dictionaries(
    {"key": VALID_KEYS, "target": st.just("exists")}, optional={"end": VALID_KEYS}
)


def transactions(operations: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    branch = st.lists(operations, max_size=2)
    return st.fixed_dictionaries({"if": st.lists(COMPARES, max_size=1), "then": branch, "else": branch})


OPERATIONS = st.recursive(
    st.one_of(
        st.fixed_dictionaries({"put": PUTS}),
        st.fixed_dictionaries({"get": KEY | RANGES}),
        st.fixed_dictionaries({"delete": KEY | RANGES}),
        st.fixed_dictionaries({"increment": KEY}),
        st.fixed_dictionaries({"increment": KEY.map(lambda key: {**key, "max": 5, "ttl": "1h"})}),
    ),
    lambda inner: st.fixed_dictionaries({"txn": transactions(inner)}),
    max_leaves=4,
)


GeneratedRequest = tuple[str, str, Any]
REQUESTS: st.SearchStrategy[GeneratedRequest] = st.one_of(
    st.tuples(st.just("POST"), st.just("/v1/txn"), transactions(OPERATIONS)),
    st.tuples(
        st.just("POST"),
        st.just("/v1/batch"),
        st.fixed_dictionaries({"ops": st.lists(OPERATIONS, max_size=2)}),
    ),
    st.tuples(
        st.sampled_from(["GET", "DELETE"]),
        RANGES.map(lambda limits: f"/v1/kv?{urlencode(limits)}"),
        st.none(),
    ),
    st.tuples(
        st.sampled_from(["GET", "PUT", "DELETE"]),
        st.builds(
            "/v1/{}/{}{}".format,
            st.sampled_from(["kv", "locks", "elections", "services"]),
            KEYS.map(lambda key: quote(key, safe="")),
            st.sampled_from(["", f"?lease={LEASE}", "?revision=3", "?consistency=stale"]),
        ),
        st.just({"value": "v"}),
    ),
    st.tuples(st.sampled_from(["GET", "DELETE"]), st.just(f"/v1/leases/{LEASE}"), st.none()),
)


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    node = RestNode(loop, root_token=ROOT_TOKEN)
    node.run(create_keys_and_user(node))
    yield node
    node.close()


async def create_keys_and_user(node: RestNode) -> None:
    database = node.service.database
    await database.execute(GrantLease(LEASE, 3_600_000), deadline=inf)
    for key in (*HIDDEN, "own/a"):
        lease = LEASE if key == "z" else 0
        await node.service.propose(
            encode_put(key.encode(), b"secret" if key in HIDDEN else b"1", lease=lease)
        )
    permission = Permission(frozenset({Action.READ, Action.WRITE, Action.WATCH}), b"own/", b"own0")
    await database.accounts.put_role("own", [permission], deadline=inf)
    await database.accounts.put_user("ada", roles=["own"], password_hash=None, deadline=inf)


@pytest.fixture
def headers(node: RestNode) -> Headers:
    accounts = node.service.database.accounts
    return bearer(node.run(accounts.create_token("ada", ttl_s=None, description="", deadline=inf))[1])


@given(request=REQUESTS)
@examples(100)
def test_random_rest_request_neither_reveals_nor_changes_forbidden_values(
    node: RestNode, headers: Headers, request: GeneratedRequest
) -> None:
    method, path, document = request
    with Connection(node) as client:
        reply = client.request(
            method, path, headers, None if document is None else msgspec.json.encode(document)
        )
    assert b"secret" not in reply.body
    assert reply.status < 500
    for key in HIDDEN:
        item = node.store.get(key.encode())
        assert item is not None
        assert item.value == b"secret"
