"""Walks all routes and etcd's methods, to show that none finds an overdue key or reveals a forbidden one.

The key ``k`` has a TTL, whose lease also holds a lock, an election, a service instance, a schedule, and a job
and a dead letter of a queue, all named ``k``, etcd's election ``e``, and the scheduler of the schedule ``s``.
Each request is sent to nodes on which that TTL is running, overdue and gone.
"""

import re
from contextlib import closing
from typing import Any, Literal

import msgspec
import pytest

from raftkv.api.http.memory_reservation import MAX_UNRESERVED_BYTES
from raftkv.errors import NoQuorum
from raftkv.state_machine.commands.commands import BatchCommand, RevokeLease, Tick, encode
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.store.locks import ELECTION, EXCLUSIVE, LockId
from tests.support.api.accounts import ROOT_TOKEN, bearer, create_accounts
from tests.support.api.client import Connection, open_streaming_response
from tests.support.api.node import RestNode
from tests.support.api.routes import ROUTES
from tests.support.etcd.methods import METHODS
from tests.support.etcd.stream import GrpcClientStream
from tests.support.virtual_time import MemoryLoop

type TtlState = Literal["running", "overdue", "gone"]

LEASE = 1
TTL = {"ttl": "1h"}
GET = {"get": {"key": "k"}}
KEY = {"key": b"k"}
RANGE = {"key": b"k", "range_end": b"l"}
# The candidate's key is written at revision 2.
LEADER = {"leader": {"name": b"e", "key": b"e/1", "rev": 2}}
# ``ask`` puts the running job's receipt here.
RECEIPT = {"receipt": "RECEIPT"}
SCHEDULE = b'{"cron": "* * * * *", "timezone": "UTC", "last": 0, "runs": 0}'
# These leave out what the user may not read, instead of refusing.
FILTERED_LISTS = [f"GET /v1/{name}" for name in ("queues", "schedules", "locks", "elections", "services")]
# Revisions, the times in a queue's answers, and the random ids of requests.
_VARYING_PARTS = re.compile(
    r'(revision|fencing_token)\W{1,3}\d+|"(time|oldest_age_s|cursor|receipt)":"?\d[^,}]*|[0-9a-f]{32}|\d{15}'
)

# Requests whose answers depend on the key. For a route, each is a query and a body.
REQUESTS: dict[str, list[Any]] = {
    "GET /v1/kv/{key}": [("", None), ("consistency=lease", None), ("since=1&wait=0s", None)],
    "PUT /v1/kv/{key}": [("if_absent=true", "")],
    "DELETE /v1/kv/{key}": [("", None)],
    "GET /v1/kv": [("prefix=k", None), ("prefix=k&count=true&limit=0", None)],
    "DELETE /v1/kv": [("prefix=k", None)],
    "POST /v1/txn": [("", {"then": [GET]}), ("", {"then": [GET, {"delete": {"key": "k"}}]})],
    "POST /v1/batch": [("", {"ops": [GET]}), ("", {"ops": [GET, {"delete": {"key": "k"}}]})],
    "GET /v1/leases": [("", None)],
    "GET /v1/leases/{id}": [("", None)],
    "DELETE /v1/leases/{id}": [("", None)],
    "POST /v1/leases/{id}/keepalive": [("", None)],
    "GET /v1/locks": [("", None), ("name=k", None)],
    "GET /v1/locks/{name}": [("", None)],
    "POST /v1/locks/{name}": [("", TTL)],
    "DELETE /v1/locks/{name}": [(f"lease={LEASE}", None)],
    "GET /v1/elections": [("", None), ("name=k", None)],
    "GET /v1/elections/{name}": [("", None)],
    "POST /v1/elections/{name}": [("", TTL)],
    "PUT /v1/elections/{name}": [(f"lease={LEASE}", {"value": "new"})],
    "DELETE /v1/elections/{name}": [(f"lease={LEASE}", None)],
    "GET /v1/elections/{name}/observe": [("", None)],
    "GET /v1/services": [("", None)],
    "GET /v1/services/{name}": [("", None), ("watch=true", None)],
    "POST /v1/services/{name}": [("", {"id": "1", "address": "b:1", "lease": LEASE})],
    "DELETE /v1/services/{name}/{id}": [("", None)],
    "GET /v1/prometheus/services": [("", None)],
    "GET /v1/prometheus/services/{name}": [("", None)],
    "GET /v1/queues": [("", None)],
    "GET /v1/queues/{name}": [("", None)],
    "GET /v1/queues/{name}/jobs": [("state=running", None), (f"lease={LEASE}", None)],
    "GET /v1/queues/{name}/jobs/{id}": [("", None)],
    "POST /v1/queues/{name}/jobs": [
        ("", {"id": "3", "value": "v", "if": [{"key": "k", "target": "exists"}]})
    ],
    "POST /v1/queues/{name}/workers": [("", {"lease": LEASE, "worker": "w"})],
    "POST /v1/queues/{name}/take": [("", TTL)],
    "POST /v1/queues/{name}/ack": [("", RECEIPT)],
    "POST /v1/queues/{name}/fail": [("", RECEIPT)],
    "POST /v1/queues/{name}/release": [("", RECEIPT)],
    "DELETE /v1/queues/{name}/jobs": [("", None)],
    "DELETE /v1/queues/{name}/jobs/{id}": [("letter=2", None)],
    "POST /v1/queues/{name}/jobs/{id}/retry": [("", None)],
    "GET /v1/queues/{name}/dead/groups": [("", None)],
    "POST /v1/queues/{name}/dead/retry": [("", {"task": ""})],
    "POST /v1/queues/{name}/dead/delete": [("", {"task": ""})],
    "GET /v1/schedules": [("", None), (f"cursor={b'schedules/{s'.hex()}", None)],
    "PUT /v1/schedules/{name}/paused": [("", None)],
    "DELETE /v1/schedules/{name}/paused": [("", None)],
    "POST /v1/schedules/{name}/trigger": [("", None), ("due=2100-01-01T00:00:00Z", None)],
    "Range": [KEY, RANGE],
    "RangeStream": [KEY, RANGE],
    "Put": [KEY | {"prev_kv": True}],
    "DeleteRange": [RANGE | {"prev_kv": True}],
    "Txn": [
        {"success": [{"request_range": KEY}]},
        {"compare": [KEY]},
        {"success": [{"request_delete_range": KEY | {"prev_kv": True}}]},
    ],
    "LeaseRevoke": [{"ID": LEASE}],
    "LeaseKeepAlive": [{"ID": LEASE}],
    "LeaseTimeToLive": [{"ID": LEASE, "keys": True}],
    "LeaseLeases": [{}],
    "Lock": [{"name": b"e", "lease": LEASE}],
    "Campaign": [{"name": b"e", "lease": LEASE}],
    "Proclaim": [LEADER],
    "Leader": [{"name": b"e"}],
    "Observe": [{"name": b"e"}],
}
# The other routes and methods, separated by commas, and why each is exempt.
EXEMPT = {
    "It returns changes or past revisions, in which an expiry is a change like any other": """
        GET /v1/watch, GET /v1/history, GET /v1/history/deleted, GET /v1/diff, POST /v1/rollback,
        POST /v1/history/part, GET /v1/queues/{name}/jobs/{id}/stories, GET /v1/queues/{name}/finished, Watch
    """,
    "It returns the node's state as it is stored, and only to administrators": """
        POST /v1/snapshot, GET /v1/log, GET /v1/snapshot, Hash, HashKV, Snapshot
    """,
    "Its calls are those of the other routes": """
        GET /v1/socket
    """,
    "Its answer is the same whether or not a key exists": """
        POST /v1/compact, POST /v1/purge, POST /v1/erase,
        POST /v1/leases, POST /v1/import, Compact, LeaseGrant, Unlock,
        Resign, PUT /v1/queues/{name}/paused, DELETE /v1/queues/{name}/paused, PUT /v1/queues/{name}/limit
    """,
    "It is about accounts, not keys": """
        POST /v1/tenants,
        GET /v1/users, GET /v1/users/{name}, PUT /v1/users/{name}, DELETE /v1/users/{name},
        PUT /v1/credentials, GET /v1/roles, GET /v1/roles/{name}, PUT /v1/roles/{name},
        POST /v1/roles/{name}/grant, POST /v1/roles/{name}/revoke, DELETE /v1/roles/{name}, GET /v1/tokens,
        POST /v1/tokens, DELETE /v1/tokens/{id}, Authenticate, AuthEnable, AuthDisable, AuthStatus, UserAdd,
        UserGet, UserList, UserDelete, UserChangePassword, UserGrantRole, UserRevokeRole, RoleAdd, RoleGet,
        RoleList, RoleDelete, RoleGrantPermission, RoleRevokePermission
    """,
    "It is about the cluster, not single keys": """
        GET /openapi.json, GET /v1/status, GET /v1/cluster, GET /v1/cluster/leader, POST /v1/cluster/leader,
        GET /livez, GET /livez/serializable_read, GET /readyz, GET /readyz/{check}, GET /v1/cluster/members,
        POST /v1/cluster/members, PUT /v1/cluster/members/{id}, DELETE /v1/cluster/members/{id},
        POST /v1/cluster/members/{id}/promote, GET /metrics, GET /v1/shards, POST /v1/shards/calls,
        POST /v1/groups, DELETE /v1/groups/{name}, POST /v1/moves, PUT /v1/moves/{shard},
        DELETE /v1/moves/{shard}, POST /v1/shards/confirm, GET /ui, GET /ui/{file}, GET /v1/overview,
        GET /v1/activity, Status, Defragment, Alarm, MemberList, MemberAdd, MemberRemove, MemberUpdate,
        MemberPromote, MoveLeader
    """,
}
CASES = [
    pytest.param(name, each, id=f"{name}-{index}")
    for name in REQUESTS
    for index, each in enumerate(REQUESTS[name])
]


def test_every_route_and_method_is_covered_or_exempt() -> None:
    exempt = [name.strip() for names in EXEMPT.values() for name in names.split(",")]
    assert sorted([*REQUESTS, *exempt]) == sorted([*(route.name for route in ROUTES), *METHODS])


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("name", "request_"), CASES)
def test_overdue_key_looks_missing(loop: MemoryLoop, name: str, request_: Any) -> None:
    running, overdue, gone = (
        ask(loop, state, "root", name, request_) for state in ("running", "overdue", "gone")
    )
    assert running != gone
    assert overdue == gone


# As in etcd, a lease's id is no secret, and its answers name no key that the user may not read.
@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("name", "request_"), [case for case in CASES if "lease" not in str(case.id).lower()]
)
def test_forbidden_key_looks_missing(loop: MemoryLoop, name: str, request_: Any) -> None:
    running, overdue, gone = (
        ask(loop, state, "elsewhere", name, request_) for state in ("running", "overdue", "gone")
    )
    assert running == overdue == gone
    assert "permission" in gone or name in FILTERED_LISTS


def ask(loop: MemoryLoop, state: TtlState, user: str, name: str, request: Any) -> str:
    """Return a new node's answer, without what differs between equal answers."""
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node:
        receipt = create_keys(node)
        if request == ("", RECEIPT):
            request = "", {"receipt": receipt}
        token = (
            ROOT_TOKEN
            if user == "root"
            else create_accounts(node).headers[user][0][1].removeprefix("Bearer ")
        )
        node.run(fall_behind(node, state))
        if user != "root":
            # A request that waits for memory or for a deletion before its permission check now fails.
            node.budget.client_pool.reserved_bytes = node.budget.client_pool.limit_bytes
            node.service.propose_error = NoQuorum("no quorum")
        answer = (
            call_etcd(node, token, name, request)
            if name in METHODS
            else call_rest(node, token, name, *request)
        )
        node.budget.client_pool.reserved_bytes = 0
    return _VARYING_PARTS.sub("", answer)


def create_keys(node: RestNode) -> str:
    """Return the receipt of the running job."""
    node.run(node.service.propose(encode(Put(b"k", b"v" * 2 * MAX_UNRESERVED_BYTES, ttl_ms=500))))
    node.run(node.service.propose(encode(Put(b"e/1", b"first", lease=LEASE))))
    node.run(node.service.propose(encode(Put(b"e/next", b"second"))))
    for put in (
        Put(b"queues/{k}/dead/2", b"v", lease=LEASE),
        Put(b"schedules/{k}/state", SCHEDULE, lease=LEASE),
        Put(b"schedules/{s}/state", SCHEDULE),
        Put(LockId(ELECTION, b"schedules/{s}/leader").entry_key(b"1", EXCLUSIVE), b"", lease=LEASE),
    ):
        node.run(node.service.propose(encode(put)))
    for route, fields in ("locks", {}), ("elections", {}), ("services", {"id": "1", "address": "a:1"}):
        answer = call_rest(node, ROOT_TOKEN, f"POST /v1/{route}/k", "", {"lease": LEASE, **fields})
        assert answer.startswith("20"), answer
    for route, body in ("jobs", {"jobs": [{"id": "1", "value": "v"}]}), ("take", {"lease": LEASE}):
        answer = call_rest(node, ROOT_TOKEN, f"POST /v1/queues/k/{route}", "", body)
        assert answer.startswith("20"), answer
    return str(msgspec.json.decode(answer.partition(" ")[2])["job"]["receipt"])


async def fall_behind(node: RestNode, state: TtlState) -> None:
    """Let more TTLs end than the sweep deletes during a request. That of ``k`` is the last."""
    service = node.service
    if state == "gone":
        await service.propose(encode(RevokeLease(LEASE)))
    service.machine.work_limit = 200_000
    await service.propose(encode(BatchCommand([Put(b"z/%d" % n, b"", ttl_ms=100) for n in range(500)])))
    service.time_ms += 100 if state == "running" else 500
    await service.propose(encode(Tick()))
    assert service.machine.may_have_overdue_keys
    assert (node.store.get(b"k") is None) == (state == "gone")


def call_rest(node: RestNode, token: str, route: str, query: str, body: Any) -> str:
    method, path = route.format(key="k", name="k", id=LEASE).split()
    if path.endswith("/observe") or query == "watch=true":
        with open_streaming_response(node, f"{path}?{query}", bearer(token)) as stream:
            return next(line for line in map(bytes.decode, stream) if "{" in line)
    with Connection(node) as client:
        reply = client.request(
            method, f"{path}?{query}", bearer(token), None if body is None else msgspec.json.encode(body)
        )
    return f"{reply.status} {reply.body.decode()}"


def call_etcd(node: RestNode, token: str, name: str, request: dict[str, Any]) -> str:
    with node.loop.connect(node.port) as socket:
        stream = GrpcClientStream(socket, name, request, token=token)
        response = stream.next()
        return stream.metadata[b"grpc-message"].decode() if response is None else str(response)
