"""Tests for how a starting node picks its cluster: from its data directory, by bootstrap or by ``--join``."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from raftkv.config import Address, Config, parse_cluster_members
from raftkv.consensus.types import Entry, EntryKind, HardState, Index, NodeId, StorageWrite, Term
from raftkv.errors import FatalNodeError
from raftkv.launcher import reserve_ports
from raftkv.server.bootstrap import joining
from raftkv.server.bootstrap.discovery import open_http_discovery
from raftkv.server.bootstrap.joining import parse_cluster_response
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import NodeIdentity
from tests.support.logs import capture_logs
from tests.support.storage.samples import open_wal
from tools.harness.waiting import DEADLINE_S

CLUSTER = "n1=127.0.0.1:9001,n2=127.0.0.1:9002"
CLUSTER_ID = "0123456789abcdef"
CLUSTER_RESPONSE = {
    "cluster_id": CLUSTER_ID,
    "members": [{"node": "n1", "peer_address": "a:1"}, {"node": "n4", "peer_address": "d:4"}],
}
UNREACHABLE_URL = "http://127.0.0.1:1"


def config(directory: Path, **fields: Any) -> Config:
    defaults: dict[str, Any] = {
        "node_id": NodeId("n1"),
        "data_dir": directory,
        "listen": Address("127.0.0.1", 8001),
        "peer_listen": Address("127.0.0.1", 9001),
        "cluster": parse_cluster_members(CLUSTER),
    }
    return Config(**{**defaults, **fields})


async def resolve_identity(config: Config) -> NodeIdentity:
    return await joining.join_or_bootstrap(config, OsFileSystem(), open_http_discovery(config))


def joiner(directory: Path, *urls: str) -> Config:
    return config(directory, node_id=NodeId("n4"), cluster={}, join=urls)


@asynccontextmanager
async def member(*answers: Any) -> AsyncIterator[tuple[str, list[str]]]:
    """Serve ``answers`` in order, repeating the last. Yield the server's URL and the requests received."""
    requests: list[str] = []
    remaining = list(answers)

    async def answer(request: web.BaseRequest) -> web.Response:
        requests.append(f"{request.method} {request.rel_url}")
        response = remaining.pop(0) if len(remaining) > 1 else remaining[0]
        if isinstance(response, int):
            return web.Response(status=response)
        return web.Response(text=response) if isinstance(response, str) else web.json_response(response)

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}", requests
    finally:
        await runner.cleanup()


async def test_bootstrapped_node_keeps_its_identity_and_rejects_other_node_id(tmp_path: Path) -> None:
    lone = parse_cluster_members("n1=127.0.0.1:9001")
    identity = await resolve_identity(config(tmp_path, cluster=lone))
    assert len(identity.cluster_id) == 16
    assert (identity.node_id, identity.contacts) == ("n1", {"n1": "127.0.0.1:9001"})
    for options in (
        {"cluster": lone},
        {"cluster": parse_cluster_members(CLUSTER)},
        {"cluster": {}, "join": (UNREACHABLE_URL,)},
    ):
        assert await resolve_identity(config(tmp_path, **options)) == identity
    with pytest.raises(FatalNodeError, match="this data directory belongs to node 'n1'") as raised:
        await resolve_identity(config(tmp_path, node_id=NodeId("n2")))
    assert raised.value.exit_code == 78


async def test_bootstrap_reports_missing_member_over_http_and_completes_when_it_starts(
    tmp_path: Path,
) -> None:
    ports = reserve_ports(4)
    cluster = parse_cluster_members(f"n1=127.0.0.1:{ports[0]},n2=127.0.0.1:{ports[1]}")
    files = OsFileSystem()
    waiting = asyncio.Event()

    def initial_member(node: str, number: int) -> asyncio.Task[NodeIdentity]:
        directory = tmp_path / node
        directory.mkdir()
        member_config = config(
            directory,
            node_id=NodeId(node),
            cluster=cluster,
            listen=Address("127.0.0.1", ports[2 + number]),
            peer_listen=cluster[NodeId(node)],
        )
        return asyncio.create_task(
            joining.join_or_bootstrap(
                member_config, files, open_http_discovery(member_config), lambda _: waiting.set()
            )
        )

    first = initial_member("n1", 0)
    await waiting.wait()
    url = f"http://127.0.0.1:{ports[2]}"
    async with aiohttp.ClientSession() as session:
        async with session.get(f"{url}/readyz") as response:
            assert response.status == 503
            assert list((await response.json())["waiting_for"]) == ["n2"]
        async with session.get(f"{url}/v1/status") as response:
            assert (response.status, (await response.json())["cluster_id"]) == (200, "")
        async with session.get(f"{url}/livez") as response:
            assert response.status == 200
        async with session.put(f"{url}/v1/kv/a", data=b"x") as response:
            problem = await response.json(content_type=None)
            assert (response.status, problem["outcome"]) == (503, "not_applied")
            assert "waiting for n2" in problem["detail"]
    async with asyncio.timeout(DEADLINE_S):
        one, two = await asyncio.gather(first, initial_member("n2", 1))
    assert one.cluster_id == two.cluster_id != ""


async def test_joining_node_retries_until_it_gets_valid_cluster_response(tmp_path: Path) -> None:
    with capture_logs() as lines:
        async with member(503, 503, "<html>", {**CLUSTER_RESPONSE, "members": []}, CLUSTER_RESPONSE) as (
            url,
            requests,
        ):
            identity = await resolve_identity(joiner(tmp_path, UNREACHABLE_URL, url))
    assert (identity.cluster_id, identity.node_id, identity.contacts) == (CLUSTER_ID, "n4", {"n1": "a:1"})
    assert requests == ["GET /v1/cluster"] * 5
    reasons = [
        line["reason"] for line in lines if line["event"] == "Can't reach the cluster to join, retrying"
    ]
    assert len(reasons) == 4  # unreachable; 503 (logged once); not JSON; no members
    assert reasons[1] == "returned HTTP 503"
    assert await resolve_identity(joiner(tmp_path, UNREACHABLE_URL)) == identity


@pytest.mark.parametrize(("entries", "follows"), [(0, True), (1, False)])
async def test_node_with_add_self_option_switches_cluster_only_while_its_log_is_empty(
    tmp_path: Path, entries: int, follows: bool
) -> None:
    async with member(CLUSTER_RESPONSE, {**CLUSTER_RESPONSE, "cluster_id": "f" * 16}) as (url, _):
        adding = replace(joiner(tmp_path, url), add_self=True)
        first = await resolve_identity(adding)
        wal, _ = open_wal(OsFileSystem(), tmp_path, cluster_id=first.cluster_id, node_id=first.node_id)
        entry = Entry(Index(1), Term(1), EntryKind.BATCH, 0, b"")
        wal.append_and_sync([StorageWrite(HardState(Term(1), None), (entry,) * entries)])
        wal.close()
        assert (await resolve_identity(adding) != first) == follows


async def test_joining_node_adopts_new_join_target_until_it_has_raft_state(tmp_path: Path) -> None:
    files = OsFileSystem()
    async with member(CLUSTER_RESPONSE) as (url, _):
        first = await resolve_identity(joiner(tmp_path, url))
    assert await resolve_identity(joiner(tmp_path, UNREACHABLE_URL)) == first
    moved = {**CLUSTER_RESPONSE, "members": [{"node": "n1", "peer_address": "b:2"}]}
    async with member(moved) as (url, _):
        again = await resolve_identity(joiner(tmp_path, url))
    assert again == replace(first, contacts={"n1": "b:2"})
    async with member({**CLUSTER_RESPONSE, "cluster_id": "f" * 16}) as (url, _):
        other = await resolve_identity(joiner(tmp_path, url))
        assert (other.cluster_id, other.contacts) == ("f" * 16, {"n1": "a:1"})
        assert other.directory != first.directory
        wal, _ = open_wal(files, tmp_path, cluster_id=other.cluster_id, node_id=other.node_id)
        wal.append_and_sync([StorageWrite(HardState(Term(1), None), ())])
        wal.close()
    async with member(CLUSTER_RESPONSE) as (url, requests):
        assert await resolve_identity(joiner(tmp_path, url)) == other
        assert requests == [], "it has voted, or could have"


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"[]",
        b"{}",
        b'{"cluster_id": "c1", "members": [{"node": "n1", "peer_address": "a:1"}]}',
        b'{"cluster_id": "0123456789abcdef", "members": [{"node": "n1"}]}',
        b'{"cluster_id": "0123456789abcdef", "members": [{"node": "n1", "peer_address": null}]}',
        b'{"cluster_id": "0123456789abcdef", "members": [{"node": "n1", "peer_address": "a"}]}',
        b'{"cluster_id": "0123456789abcdef", "members": 5}',
        b'{"cluster_id": 5, "members": [{"node": "n1", "peer_address": "a:1"}]}',
    ],
)
def test_malformed_cluster_response_raises_value_error(raw: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_cluster_response(raw)
