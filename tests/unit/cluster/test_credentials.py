"""Tests for authentication without a quorum: credentials that a node can't verify get a 503."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.api.accounts import PASSWORD, ROOT_TOKEN, basic
from tests.support.cluster.clocks import set_clocks
from tests.support.virtual_time import advance
from tools.harness.access import TOKEN_VARIABLE
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.relays import running_with_relays


@pytest.fixture
def secured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The options of nodes that require credentials. The harness has the root token."""
    token_file = tmp_path / "root.token"
    token_file.touch(0o600)
    token_file.write_text(ROOT_TOKEN)
    monkeypatch.setenv(TOKEN_VARIABLE, ROOT_TOKEN)
    return ["--root-token-file", str(token_file)]


async def new_token(cluster: ProcessCluster, node: HarnessNode, user: str) -> str:
    await cluster.request("PUT", node, "/v1/roles/monitoring", json={"permissions": []})
    await cluster.request(
        "PUT", node, f"/v1/users/{user}", json={"roles": ["monitoring"], "password": PASSWORD}
    )
    token: str = (await cluster.request("POST", node, "/v1/tokens", json={"user": user})).body["token"]
    return token


async def new_writer_token(cluster: ProcessCluster, node: HarnessNode, user: str, *more_actions: str) -> str:
    token = await new_token(cluster, node, user)
    permissions = [{"actions": ["write", *more_actions], "prefix": ""}]
    await cluster.request("PUT", node, "/v1/roles/monitoring", json={"permissions": permissions})
    return token


async def statuses(cluster: ProcessCluster, node: HarnessNode, token: str) -> set[int]:
    """Request the node's status through both APIs, and return the HTTP status codes."""
    headers = {"Authorization": f"Bearer {token}"}
    replies = [
        await cluster.request("GET", node, path, headers=headers) for path in ("/metrics", "/v1/status")
    ]
    replies.append(await cluster.request("POST", node, "/v3/maintenance/status", headers=headers, json={}))
    return {reply.status for reply in replies}


async def restart_alone(cluster: ProcessCluster, node: HarnessNode) -> None:
    for member in cluster.nodes:
        member.kill()
    node.start()
    await advance(3_000)


@pytest.mark.slow
async def test_node_restarted_without_quorum_returns_503_except_for_root_token(
    tmp_path: Path, secured: list[str]
) -> None:
    async with launch_cluster(tmp_path, 2, options=secured) as cluster:
        node, other = cluster.nodes
        deleted = await new_token(cluster, node, "former")
        assert (await cluster.request("POST", node, "/v1/snapshot")).status == 200
        await cluster.request("DELETE", node, "/v1/users/former")
        valid = await new_token(cluster, node, "ada")
        login = {"name": "ada", "password": PASSWORD}
        etcd_token = (await cluster.request("POST", node, "/v3/auth/authenticate", json=login)).body["token"]

        async def other_logins() -> set[int]:
            by_password = await cluster.request("GET", node, "/metrics", headers=dict(basic("ada", PASSWORD)))
            headers = {"Authorization": etcd_token}
            by_login = await cluster.request("POST", node, "/v3/maintenance/status", headers=headers, json={})
            return {by_password.status, by_login.status}

        await restart_alone(cluster, node)
        assert await statuses(cluster, node, ROOT_TOKEN) == {200}
        assert await statuses(cluster, node, valid) == {503}
        assert await statuses(cluster, node, deleted) == {503}
        assert await other_logins() == {503}

        other.start()
        await cluster.leader()
        assert await statuses(cluster, node, valid) == {200}
        assert await statuses(cluster, node, deleted) == {401}
        assert await other_logins() == {200}


@pytest.mark.slow
async def test_partitioned_node_accepts_known_token_and_returns_503_for_new_token(
    tmp_path: Path, secured: list[str]
) -> None:
    async with running_with_relays(tmp_path, options=secured) as (cluster, network):
        leader = await cluster.leader()
        node = cluster.others(leader)[0]
        known = await new_token(cluster, leader, "ada")
        network.isolate(node)
        new = await new_token(cluster, leader, "bob")
        await advance(3_000)
        assert await statuses(cluster, node, known) == {200}
        assert await statuses(cluster, node, new) == {503}


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["paused", "just disconnected"])
async def test_deleted_token_cannot_write_through_node_that_missed_the_deletion(
    tmp_path: Path, secured: list[str], fault: str
) -> None:
    """In both cases, the node has just read a heartbeat when the write arrives."""
    async with running_with_relays(tmp_path, options=secured) as (cluster, network):
        leader = await cluster.leader()
        node = cluster.others(leader)[0]
        headers = {"Authorization": f"Bearer {await new_writer_token(cluster, leader, 'ada')}"}
        assert (await cluster.request("PUT", node, "/v1/kv/before", headers=headers)).status == 201
        if fault == "paused":
            node.pause()
            await advance(200)
            network.isolate(node)
            await advance(5_000)
        else:
            for other in cluster.others(node):
                network.disconnect(node, other)
        assert (await cluster.request("DELETE", leader, "/v1/users/ada")).status == 200
        node.resume()
        await advance(10)

        write = asyncio.create_task(cluster.request("PUT", node, "/v1/kv/after", headers=headers))
        await advance(100)
        network.heal()
        assert (await write).status == 401


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "path", "document"),
    [
        ("PUT", "/v1/kv/late", {}),
        ("POST", "/v1/locks/late", {"ttl": "10s"}),
        ("POST", "/v3/kv/put", {"key": "bGF0ZQ=="}),
        ("POST", "/v3/lease/keepalive", {"ID": 7}),
    ],
)
async def test_deleted_token_cannot_write_through_request_that_began_earlier(
    tmp_path: Path, secured: list[str], method: str, path: str, document: dict[str, object]
) -> None:
    async with running_with_relays(tmp_path, options=secured) as (cluster, network):
        leader = await cluster.leader()
        node = cluster.others(leader)[0]
        headers = {"Authorization": f"Bearer {await new_writer_token(cluster, leader, 'ada')}"}
        await cluster.request("POST", leader, "/v3/lease/grant", json={"ID": 7, "TTL": 600})
        is_deleted = asyncio.Event()

        async def send_body_late() -> AsyncIterator[bytes]:
            yield b" "
            await is_deleted.wait()
            yield json.dumps(document).encode()

        write = asyncio.create_task(
            cluster.request(method, node, path, headers=headers, data=send_body_late())
        )
        await advance(200)
        network.isolate(node)
        assert (await cluster.request("DELETE", leader, "/v1/users/ada")).status == 200
        is_deleted.set()
        await advance(100)
        network.heal()
        assert (await write).status == 401


@pytest.mark.slow
async def test_deleted_token_cannot_claim_job_through_take_that_waits_on_partitioned_node(
    tmp_path: Path, secured: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    set_clocks(monkeypatch, {})
    async with running_with_relays(tmp_path, options=secured) as (cluster, network):
        leader = await cluster.leader()
        node = cluster.others(leader)[0]
        headers = {
            "Authorization": f"Bearer {await new_writer_token(cluster, leader, 'ada', 'read', 'watch')}"
        }
        lease = (await cluster.request("POST", leader, "/v1/leases", json={"ttl": "5m"})).body["lease"]
        # When this job is due, the partitioned node tries to claim one.
        await cluster.request("POST", leader, "/v1/queues/mail/jobs", json={"value": "old", "delay": "4s"})
        path = "/v1/queues/mail/take?wait=8s"
        take = asyncio.create_task(
            cluster.request("POST", node, path, headers=headers, json={"lease": lease})
        )
        await advance(200)
        network.isolate(node)
        assert (await cluster.request("DELETE", leader, "/v1/users/ada")).status == 200
        await cluster.request("POST", leader, "/v1/queues/mail/jobs", json={"value": "new"})
        await advance(3_000)
        network.heal()
        assert (await take).status == 401
        delivery = await cluster.request("POST", leader, "/v1/queues/mail/take", json={"lease": lease})
        assert delivery.body["job"]["value"] == "new"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["job", "lock", "etcd lock"])
async def test_request_succeeds_after_waiting_on_idle_follower_for_longer_than_its_timeout(
    tmp_path: Path, secured: list[str], monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    set_clocks(monkeypatch, {})
    async with launch_cluster(tmp_path, options=[*secured, "--request-timeout", "1s"]) as cluster:
        leader = await cluster.leader()
        node = cluster.others(leader)[0]
        headers = {
            "Authorization": f"Bearer {await new_writer_token(cluster, leader, 'ada', 'read', 'watch')}"
        }
        document: dict[str, object] = {"ttl": "9s"}
        if kind == "job":
            await cluster.request("POST", leader, "/v1/queues/mail/jobs", json={"value": "x", "delay": "12s"})
            path = "/v1/queues/mail/take?wait=20s"
        elif kind == "lock":
            # The waiter's own lease must be renewed several times meanwhile.
            await cluster.request("POST", leader, "/v1/locks/door", json={"ttl": "12s"})
            path = "/v1/locks/door?wait=20s"
        else:
            await cluster.request("POST", leader, "/v3/lease/grant", json={"ID": 7, "TTL": 12})
            await cluster.request("POST", leader, "/v3/lock/lock", json={"name": "ZG9vcg==", "lease": 7})
            path = "/v3/lock/lock"
            document = {"name": "ZG9vcg=="}
        waiting = asyncio.create_task(cluster.request("POST", node, path, headers=headers, json=document))
        await advance(11_000)
        assert not waiting.done()
        response = await waiting
        assert response.status == 200, response
        assert kind != "job" or response.body["job"]["value"] == "x"


@pytest.mark.slow
async def test_account_change_does_not_wait_for_node_that_has_been_down_for_a_while(
    tmp_path: Path, secured: list[str]
) -> None:
    async with launch_cluster(tmp_path, options=secured) as cluster:
        leader = await cluster.leader()
        await advance(1_000)
        cluster.others(leader)[0].kill()
        await advance(3_000)
        async with asyncio.timeout(1.5):
            await new_token(cluster, leader, "ada")


@pytest.mark.slow
@pytest.mark.parametrize(("is_required", "expected"), [(True, 503), (False, 200)])
async def test_node_without_quorum_returns_503_for_invalid_token_only_if_its_log_enables_auth(
    tmp_path: Path, is_required: bool, expected: int
) -> None:
    """Without a root token, the node can't tell from its options."""
    async with launch_cluster(tmp_path, 2) as cluster:
        node = cluster.nodes[0]
        await cluster.request("POST", node, "/v3/auth/user/add", json={"name": "root", "password": PASSWORD})
        await cluster.request("POST", node, "/v3/auth/user/grant", json={"user": "root", "role": "root"})
        if is_required:
            assert (await cluster.request("POST", node, "/v3/auth/enable", json={})).status == 200
        await restart_alone(cluster, node)
        assert await statuses(cluster, node, "no token at all") == {expected}


@pytest.mark.slow
async def test_account_change_waits_for_members_of_other_group_but_not_for_their_reports(
    tmp_path: Path, secured: list[str]
) -> None:
    for name in ("home", "other"):
        (tmp_path / name).mkdir()
    async with (
        launch_cluster(tmp_path / "home", options=secured) as home,
        launch_cluster(tmp_path / "other", options=secured) as other,
    ):
        leader = await home.leader()
        group = {"name": "g2", "urls": [node.url for node in other.nodes]}
        assert (await home.request("POST", leader, "/v1/groups", json=group)).status == 200
        await advance(3_000)

        async def statuses_everywhere(token: str) -> set[int]:
            headers = {"Authorization": f"Bearer {token}"}
            nodes = [*home.nodes, *other.nodes]
            return {(await home.request("GET", node, "/v1/status", headers=headers)).status for node in nodes}

        for node in (*home.nodes, *other.nodes):
            token = await new_token(home, node, "ada")
            assert await statuses_everywhere(token) == {200}
            async with asyncio.timeout(0.1):
                assert (await home.request("DELETE", node, "/v1/users/ada")).status == 200
            assert await statuses_everywhere(token) == {401}

        token = await new_token(home, leader, "ada")
        paused = other.others(await other.leader())[-1]
        paused.pause()
        deletion = asyncio.create_task(home.request("DELETE", leader, "/v1/users/ada"))
        await advance(1_000)
        assert not deletion.done()
        paused.resume()
        assert "unconfirmed_groups" not in (await deletion).body
        assert await statuses_everywhere(token) == {401}
