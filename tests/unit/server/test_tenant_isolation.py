"""Walks all routes and etcd's methods as the tenant ``acme/``, to show that none names the tenant ``bolt/``.

The nodes are whole ones, so that their status, events, metrics and history are real. Every request is sent
for a name of each tenant, and with each of its flags. Only ``bolt/k`` is known to ``acme/``. The other names
and all values of ``bolt/`` contain ``hush``.
"""

import re
from base64 import b64encode
from collections.abc import Iterator
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec
import pytest

from raftkv import AsyncClient, Node
from raftkv.api.http.routes import Route
from raftkv.database.history.reading import KeyChangesQuery
from tests.support.api.accounts import bearer
from tests.support.api.client import encode_http_request
from tests.support.api.routes import ROUTES
from tests.support.etcd.methods import METHODS
from tests.support.etcd.stream import GrpcClientStream
from tests.support.virtual_time import MemoryLoop
from tools.harness.embedded import OLD_ROOT_TOKEN as ROOT_TOKEN
from tools.harness.embedded import add_group_and_rebalance, make_config_with_token, running_node

pytestmark = pytest.mark.slow

# In these requests, NAME, PREFIX and LEASE stand for those of a tenant.
TTL = {"ttl": "1h"}
RECEIPT = {"receipt": "1.YQ"}
GET = {"get": {"key": "NAME"}}
RANGES = ["prefix=PREFIX", "prefix=", "prefix=queues/", "start=PREFIX", "prefix=&delimiter=/"]
# The queries that a route is sent with, besides an empty one. Its flags are added to the first.
QUERIES = {
    "GET /v1/kv": RANGES,
    "DELETE /v1/kv": ["prefix=PREFIXnothing", "prefix=b"],
    "GET /v1/watch": ["key=NAME&from=1", "prefix=PREFIX&from=1", "prefix=&from=1"],
    "GET /v1/history": ["key=NAME"],
    "GET /v1/history/deleted": RANGES[:-1],
    "GET /v1/diff": [f"{keys}&from=1h" for keys in RANGES[:-1]],
    "POST /v1/rollback": ["key=NAME&to=1ms", "prefix=b&to=1ms"],
    "POST /v1/purge": ["key=NAME"],
    "POST /v1/erase": ["prefix=PREFIX"],
    "GET /v1/locks": ["name=NAME"],
    "GET /v1/elections": ["name=NAME"],
    "DELETE /v1/locks/{name}": ["lease=LEASE"],
    "PUT /v1/elections/{name}": ["lease=LEASE"],
    "DELETE /v1/elections/{name}": ["lease=LEASE"],
    # A cursor is the name of the next one.
    "GET /v1/queues": ["limit=1"],
    "GET /v1/schedules": ["limit=1"],
    "GET /v1/queues/{name}/jobs": ["lease=LEASE"],
}
# A route that isn't listed gets an empty object, if it has a body.
BODIES: dict[str, Any] = {
    "POST /v1/txn": {"then": [GET, {"put": {"key": "NAME", "value": "", "lease": "LEASE"}}]},
    "POST /v1/batch": {"ops": [GET, {"put": {"key": "acme/k", "value": "", "lease": "LEASE"}}]},
    "POST /v1/compact": {"revision": 1},
    "POST /v1/cluster/members": {"id": "n2", "address": "127.0.0.1:1"},
    "PUT /v1/cluster/members/{id}": {"address": "127.0.0.1:1"},
    "POST /v1/groups": {"name": "g3", "urls": ["http://127.0.0.1:1"]},
    "PUT /v1/moves/{shard}": {"to": "g2"},
    "POST /v1/tokens": {"user": "PREFIX"},
    "POST /v1/leases": {"key": "NAME", **TTL},
    "POST /v1/locks/{name}": TTL,
    "POST /v1/elections/{name}": TTL,
    "POST /v1/services/{name}": {"id": "1", "address": "a:1", "lease": "LEASE"},
    "POST /v1/queues/{name}/jobs": {"value": "v"},
    "POST /v1/queues/{name}/workers": {"lease": "LEASE", "worker": "w"},
    "POST /v1/queues/{name}/take": {"lease": "LEASE"},
    "PUT /v1/queues/{name}/limit": {"max_running": 100},
    "POST /v1/queues/{name}/ack": RECEIPT,
    "POST /v1/queues/{name}/fail": RECEIPT,
    "POST /v1/queues/{name}/release": RECEIPT,
    "POST /v1/queues/{name}/dead/retry": {"task": ""},
    "POST /v1/queues/{name}/dead/delete": {"task": ""},
}
# These can't be reached with a valid request here. The calls on a socket are those of the other routes.
UNREACHED = {"GET /v1/socket"}
# An administrator's answers name ``bolt/``, which shows that the walk would notice it.
REVEALING = ["/metrics", "/v1/activity", "/v1/queues", "/v1/schedules", "/v1/locks", "/v1/services"]
SCHEDULE = {"cron": "* * * * *", "timezone": "UTC", "last": 0, "runs": 0}


class Tenant(NamedTuple):
    prefix: str
    token: str
    # Holds its key ``k``, and the lock, the election, the service instance and a job of that name.
    lease: int

    @property
    def name(self) -> str:
        return f"{self.prefix}k"


def send(loop: MemoryLoop, node: Node, token: str, request_line: str, body: Any = None) -> str:
    """Return the response with its headers. For a stream, return what has arrived in its first moments."""
    method, target = request_line.split()
    data = body if isinstance(body, bytes | None) else msgspec.json.encode(body)
    headers = [*bearer(token), ("Connection", "close"), ("Content-Type", "application/json")]
    received = b""
    with loop.connect(get_port(node)) as socket:
        socket.sendall(encode_http_request(method, target, headers, data))
        if "watch" in target or "observe" in target:
            loop.call_later(0.05, socket.connection_lost, None)
        while chunk := socket.recv(1 << 20):
            received += chunk
    return received.decode(errors="replace")


def get_port(node: Node) -> int:
    return int(node.url.rpartition(":")[2])


def create_tenant(loop: MemoryLoop, node: Node, prefix: str, secret: str) -> Tenant:
    """Create a tenant with one of everything, under the names ``k`` and ``secret``."""

    def call(token: str, method: str, path: str, body: Any) -> Any:
        head, _, document = send(loop, node, token, f"{method} {path}", body).partition("\r\n\r\n")
        assert head.startswith("HTTP/1.1 20"), (path, document)
        return msgspec.json.decode(document)

    token = call(ROOT_TOKEN, "POST", "/v1/tenants", {"tenant": prefix})["token"]
    for name in (prefix + secret, prefix + "k"):
        lease = call(token, "POST", "/v1/leases", {"key": name, **TTL})["lease"]
        path = quote(name, safe="")
        call(token, "PUT", f"/v1/kv/{name}?lease={lease}", secret)
        call(token, "PUT", f"/v1/kv/{name}/deleted", secret)
        call(token, "DELETE", f"/v1/kv/{name}/deleted", None)
        call(token, "PUT", f"/v1/kv/schedules/%7B{name}%7D/state", SCHEDULE)
        call(token, "POST", f"/v1/locks/{path}", {"lease": lease, "value": secret})
        call(token, "POST", f"/v1/elections/{path}", {"lease": lease, "value": secret})
        call(token, "POST", f"/v1/services/{path}", {"lease": lease, "id": secret, "address": f"{secret}:1"})
        call(token, "POST", f"/v1/queues/{path}/jobs", {"jobs": [{"value": secret}] * 3})
        worker = {"lease": lease, "worker": secret}
        receipt = call(token, "POST", f"/v1/queues/{path}/take", worker)["job"]["receipt"]
        call(
            token, "POST", f"/v1/queues/{path}/fail", {"receipt": receipt, "error": secret, "max_attempts": 1}
        )
        call(token, "POST", f"/v1/queues/{path}/take", worker)
    return Tenant(prefix, token, lease)


def iter_requests(route: Route, tenant: Tenant) -> Iterator[tuple[str, bytes | None]]:
    """Yield the targets and the bodies of the route's requests for ``tenant``."""
    name = quote(tenant.name, safe="")
    identifier = tenant.lease if "leases" in route.path else "a~0123456789ab" if "tokens" in route.path else 1
    path = route.path.format(
        key=name, name=name, id=identifier, shard=1, check="linearizable_read", file="style.css"
    )
    body = msgspec.json.encode(BODIES.get(route.name, {})) if route.body else None
    if route.name == "POST /v1/history/part":
        body = msgspec.msgpack.encode(KeyChangesQuery(tenant.name.encode(), None, 2))
    elif body is not None:
        body = body.replace(b'"LEASE"', b"%d" % tenant.lease).replace(b"NAME", tenant.name.encode())
        body = body.replace(b"PREFIX", tenant.prefix.encode())
    flags = [f"{each.name}=true" for each in route.parameters if each.schema.get("type") == "boolean"]
    queries = QUERIES.get(route.name, [""])
    flagged = [f"{queries[0]}&{flag}".lstrip("&") for flag in flags if flag != "redirect=true"]
    for query in dict.fromkeys(("", *queries, *flagged)):
        filled = query.replace("NAME", name).replace("PREFIX", tenant.prefix)
        yield f"{path}?{filled.replace('LEASE', str(tenant.lease))}", body


def iter_etcd_requests(method: str, tenant: Tenant) -> Iterator[dict[str, Any]]:
    key = tenant.name.encode()
    ranges = [
        {"key": key},
        {"key": tenant.prefix.encode(), "range_end": b"\0"},
        {"key": b"\0", "range_end": b"\0"},
    ]
    election = {"name": key, "lease": tenant.lease}
    leader = {"leader": {"name": key, "key": key, "rev": 1}}
    requests: dict[str, list[Any]] = {
        "Range": ranges,
        "RangeStream": ranges,
        "Put": [{"key": key, "prev_kv": True}, {"key": b"acme/k", "lease": tenant.lease}],
        "DeleteRange": [keys | {"prev_kv": True} for keys in ranges],
        "Txn": [{"success": [{"request_range": keys}]} for keys in ranges],
        "Watch": [{"create_request": keys | {"start_revision": 1}} for keys in ranges],
        "LeaseRevoke": [{"ID": tenant.lease}],
        "LeaseKeepAlive": [{"ID": tenant.lease}],
        "LeaseTimeToLive": [{"ID": tenant.lease, "keys": True}, {"ID": tenant.lease}],
        "Lock": [election],
        "Campaign": [election],
        "Unlock": [{"key": key}],
        "Proclaim": [leader],
        "Resign": [leader],
        "Leader": [{"name": key}],
        "Observe": [{"name": key}],
        "UserGet": [{"name": tenant.prefix}],
        "RoleGet": [{"role": tenant.prefix}],
    }
    yield from requests.get(method, [{}])


def call_etcd(loop: MemoryLoop, node: Node, token: str, method: str, request: dict[str, Any]) -> str:
    """Return the messages and the status that arrive in the call's first moments."""
    with loop.connect(get_port(node)) as socket:
        stream = GrpcClientStream(socket, method, request, token=token)
        loop.call_later(0.05, socket.connection_lost, None)
        return f"{list(iter(stream.next, None))} {stream.metadata}"


def find_word(word: str, answer: str) -> re.Match[str] | None:
    """Find ``word`` as text, in hex, or at any offset in base64, as cursors have it."""
    encodings = [
        b64encode(b"..."[:offset] + word.encode() + b"/")[offset + bool(offset) :] for offset in range(3)
    ]
    forms = [word, word.encode().hex(), *(encoded.decode()[:5] for encoded in encodings)]
    return re.search("|".join(map(re.escape, forms)), answer)


@pytest.fixture
def nodes(loop: MemoryLoop, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[Node]]:
    """A node for each of the store's groups."""
    stack = AsyncExitStack()

    async def start() -> list[Node]:
        configs = [make_config_with_token(tmp_path / str(number))[0] for number in range(request.param)]
        home = await stack.enter_async_context(running_node(configs[0]))
        others = [await stack.enter_async_context(Node(config)) for config in configs[1:]]
        async with AsyncClient(home.url, token=ROOT_TOKEN) as client:
            for other in others:
                await add_group_and_rebalance(other, client)
        return [home, *others]

    yield loop.run(start())
    loop.run(stack.aclose())


@pytest.mark.parametrize("nodes", [1, 2], ids=["one group", "sharded"], indirect=True)
def test_no_answer_names_another_tenant(loop: MemoryLoop, nodes: list[Node]) -> None:
    acme, bolt = create_tenant(loop, nodes[0], "acme/", "own"), create_tenant(loop, nodes[0], "bolt/", "hush")
    for path in REVEALING:
        assert any(find_word("bolt", send(loop, node, ROOT_TOKEN, f"GET {path}")) for node in nodes), path
    for node, kind in product(nodes, ("locks", "elections", "services")):
        answer = send(loop, node, acme.token, f"GET /v1/{kind}")
        assert re.findall(r'"name":"(.*?)"', answer) == ["acme/k", "acme/own"], answer

    reached = set()
    # An error may repeat the name that it was asked for. Reads come first, while everything still exists.
    for tenant, word in (bolt, "hush"), (acme, "bolt"):
        for route in sorted(ROUTES, key=lambda route: (route.method != "GET", route.method == "DELETE")):
            for target, body in iter_requests(route, tenant):
                for node in nodes:
                    answer = send(loop, node, acme.token, f"{route.method} {target}", body)
                    assert not find_word(word, answer), (route.method, target)
                    assert not find_word("hush", answer), (route.method, target)
                    if tenant is acme and not answer.startswith(("HTTP/1.1 400", "HTTP/1.1 5")):
                        reached.add(route.name)
        # A sharded store doesn't serve etcd's keys.
        for method in METHODS if len(nodes) == 1 else ():
            for request in iter_etcd_requests(method, tenant):
                answer = call_etcd(loop, nodes[0], acme.token, method, request)
                assert not find_word(word, answer), (method, request)
                assert not find_word("hush", answer), (method, request)

    # A new route fails here, until ``QUERIES`` or ``BODIES`` has a valid request for it.
    assert {route.name for route in ROUTES} - reached == UNREACHED
    assert "hush" in send(loop, nodes[0], bolt.token, "GET /v1/kv/bolt/k")
