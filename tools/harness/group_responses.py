"""Samples of the msgpack responses that a group of a sharded store sends to other groups.

The OpenAPI document doesn't describe them: it has no schemas for the routes between groups, and elsewhere it
can't tell bytes from text. Each release saves these samples, and a test compares their types with those of
the checkout.

The requests are written as they are sent, without raftkv's classes, so that they don't follow a change of the
format. Every run must return the same number of items, so nothing here may depend on timing. A new sample
must leave the existing ones unchanged.
"""

import json
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgpack

from raftkv import AsyncClient, Node
from raftkv.protocol.ring import shard_of_key
from tools.harness.connection import RawHttpConnection
from tools.harness.embedded import add_group, make_configs
from tools.harness.waiting import DEADLINE_S, until

_MSGPACK = "application/msgpack"

# The shard that moves to the second group. It has the keys with the tag {a}, and everything named "a".
_SHARD = shard_of_key(b"a")
_PINNED_KEY = b"pinned"
_FREEZE_STEP_TAG = 5
_LONG_AGO = "2001-01-01T00:00:00+00:00"

_LISTINGS = (
    "/v1/kv?count=true&delimiter=/&limit=2",
    "/v1/kv?prefix=x&keys_only=true",
    "/v1/kv?prefix=x&limit=1",
    "/v1/leases",
    "/v1/locks",
    "/v1/elections",
    "/v1/queues",
    "/v1/schedules",
    "/v1/services",
    "/v1/prometheus/services",
)


async def collect_group_responses(directory: Path) -> dict[str, Any]:
    """Run a store of two groups in ``directory``, and return their decoded responses, by request."""
    (home_config,) = make_configs(directory / "g1", 1)
    (other_config,) = make_configs(directory / "g2", 1)
    samples: dict[str, Any] = {}
    async with Node(other_config) as other:
        async with Node(home_config) as home, home.client(learn=False, timeout=DEADLINE_S) as client:
            await _shard_store(client, other)
            lease = (await client.grant("1h", key="a")).lease
            caller = _GroupCaller(other, home, samples)
            revision = await _write_data(client, caller, lease)
            await _sample_home_rpcs(_GroupCaller(home, other, samples))
            await _sample_listings_and_batch(caller, lease)
            await _sample_history(caller, revision)
            table = await client.shards.table()

        # The home cluster has stopped, so its mover can't interfere.
        await _sample_move_rpcs(caller, table.cluster_id, table.shards[_SHARD].document["epoch"] + 1)
    return samples


class _GroupCaller:
    """Sends requests to ``node`` as ``sender`` would, and adds the responses to ``samples``."""

    def __init__(self, node: Node, sender: Node, samples: dict[str, Any]) -> None:
        url = urlsplit(node.url)
        assert url.hostname
        assert url.port
        self._address = url.hostname, url.port
        self._samples = samples
        self._headers = {
            "Accept": _MSGPACK,
            "Content-Type": _MSGPACK,
            "Raftkv-Sender": str(sender._started_runtime.database.sharding.identity),
            "Raftkv-Receiver": str(node._started_runtime.database.sharding.identity),
        }

    async def call(self, method: str, *arguments: object) -> Any:
        """Make an RPC, and return its result."""
        return await self._send(f"RPC {method}", "POST /v1/shards/calls", [method, *arguments], {})

    async def forward(self, request: str, body: object = None, *, variant: str = "") -> None:
        """Send ``"METHOD /path"`` on behalf of a client. ``variant`` distinguishes samples of one path."""
        await self._send(f"{request} {variant}".strip(), request, body, {"Raftkv-Forwarded": "192.0.2.1"})

    async def _send(self, name: str, request: str, body: object, headers: dict[str, str]) -> Any:
        method, target = request.split()
        data = b"" if body is None else msgpack.packb(body)
        with closing(RawHttpConnection(*self._address)) as connection:
            response = await connection.request(method, target, DEADLINE_S, self._headers | headers, data)
        assert response.status == 200, f"{name} was rejected: {response.body!r}"
        document = msgpack.unpackb(response.body, strict_map_key=False)
        assert name not in self._samples, f"two samples are called {name}"
        self._samples[name] = {"body": document, "Raftkv-Shards": response.headers.get("raftkv-shards")}
        return document


async def _shard_store(client: AsyncClient, other: Node) -> None:
    """Pin a shard to the home cluster, add ``other`` as a group, and move ``_SHARD`` there."""
    await client.ready(timeout=DEADLINE_S)
    await client.put(_PINNED_KEY, "1", ttl="1h")
    await add_group(other, client)
    await client.shards.move(_SHARD, "g2")

    async def has_moved() -> bool:
        return (await client.shards.table()).shards[_SHARD].target is None

    await until(has_moved, "the move")
    await client.users.set("ada")


async def _write_data(client: AsyncClient, caller: _GroupCaller, lease: int) -> int:
    """Write something of each kind to ``_SHARD``, and return the revision of the first write."""
    revision = (await client.put("x{a}/purged", "old")).revision
    await client.put("x{a}/purged", "new")
    await caller.forward("POST /v1/purge?key=x%7Ba%7D/purged")
    await client.put("{a}", "1", idempotency_key="payment 1")
    await client.put("x{a}/text", "old")
    await client.put("x{a}/text", "new")
    await client.put("x{a}/deleted", "1")
    await client.delete("x{a}/deleted")
    await client.put("x{a}/leased", "1", lease=lease, content_type="text/plain")
    await client.add_instance("a", "192.0.2.2:80", meta={"zone": "b"}, lease=lease)
    await caller.forward("POST /v1/locks/a", {"lease": lease, "value": b"ada"})
    await caller.forward("POST /v1/elections/a", {"lease": lease, "value": b"ada"})
    await client.queue("a").put("1", id="job-1")
    state = {"cron": "0 0 1 1 *", "timezone": "UTC", "last": 1, "runs": 1}
    await client.put("schedules/{a}/state", json.dumps(state | {"next": {"after": 1, "due": _LONG_AGO}}))
    run = dict.fromkeys(("due", "started", "ended"), _LONG_AGO)
    run |= {"status": "failed", "process": "p", "error": "OSError", "task": "bill", "task_id": "1"}
    await client.put("schedules/{a}/runs/000000000001", json.dumps(run))
    return revision


async def _sample_home_rpcs(caller: _GroupCaller) -> None:
    await caller.call("pins")
    await caller.call("pinned", [shard_of_key(_PINNED_KEY)])
    await caller.call("accounts")
    await caller.call("accounts_version")
    await caller.call("mover_status", False)


async def _sample_listings_and_batch(caller: _GroupCaller, lease: int) -> None:
    for target in _LISTINGS:
        await caller.forward(f"GET {target}")
    operations = [
        {"put": {"key": b"x{a}/batch", "value": b"1", "lease": lease}},
        {"increment": {"key": b"x{a}/batch"}},
        {"get": {"key": b"x{a}/leased"}},
        {"get": {"prefix": b"x{a}/", "limit": 1}},
        {"claim": {"prefix": b"x{a}/text", "lease": lease}},
        {"txn": {"then": [{"delete": {"key": b"x{a}/batch"}}]}},
        # This one fails, and the next one belongs to the other group.
        {"increment": {"key": b"x{a}/text"}},
        {"get": {"key": _PINNED_KEY}},
    ]
    await caller.forward("POST /v1/batch", {"ops": operations})


async def _sample_history(caller: _GroupCaller, revision: int) -> None:
    changes = {"type": "key", "until": None, "limit": 10}
    states = {"type": "window", "start": b"x{a}/", "end": b"x{a}0", "limit": 10}
    history_queries = {
        "changes": changes | {"key": b"x{a}/text"},
        "purged changes": changes | {"key": b"x{a}/purged"},
        "at a revision": states | {"moments": [[None, {}, None, revision]]},
        "at an age": states | {"moments": [[None, {}, 0, None]], "limit": 1},
        "deleted keys": states | {"moments": []},
    }
    for variant, query in history_queries.items():
        await caller.forward("POST /v1/history/part", query, variant=variant)


async def _sample_move_rpcs(caller: _GroupCaller, home_id: str, epoch: int) -> None:
    """Make the RPCs that change nothing, and then those that begin move number ``epoch`` of ``_SHARD``."""
    cluster_id, urls, *_ = await caller.call("state")
    await caller.call("is_empty")
    await caller.call("keep", await caller.call("table"), None)
    await caller.call("report", cluster_id, home_id, urls)
    await caller.call("fence", home_id)
    await caller.call("received", "upload")
    level = await caller.call("level")

    _, _, revision, *_ = await caller.call("rows", [_SHARD], b"", level)
    changes = [{"increment": {"key": b"x{a}/leased"}}, {"delete": {"key": b"x{a}/purged"}}]
    await caller.forward("POST /v1/batch", {"ops": changes}, variant="during a move")
    await caller.call("changes", [_SHARD], [revision, 0])
    await caller.call("steps", home_id, [msgpack.packb([_FREEZE_STEP_TAG, _SHARD, epoch])])
    await caller.call("freeze", home_id, [[_SHARD, epoch]], [revision, 0], 0, [level, []])
    await caller.call("rest", [[_SHARD, epoch]], 0, [], level, False)
    await caller.call("results", [_SHARD], [], True)
    await caller.call("left", [_SHARD], b"")
    await caller.call("owned", "x{a}/")
    await caller.call("erase", "nobody/", False)
