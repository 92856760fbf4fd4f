"""Tests for the client's account, shard, node, election and snapshot calls on a real REST server."""

import pickle
from collections.abc import Iterator
from contextlib import closing

import pytest

from raftkv import Client, LockHeld, NoQuorum, NotFound, NotHolder, Permission, Role, Unauthenticated, User
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.groups import GroupPair
from tests.support.cli.faults import DEAD_URL
from tests.support.logs import capture_logs
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S


@pytest.fixture
def groups() -> Iterator[GroupPair]:
    with capture_logs(), closing(LoopThread()) as thread, closing(GroupPair(thread, ROOT_TOKEN)) as groups:
        yield groups


@pytest.fixture
def client(groups: GroupPair) -> Iterator[Client]:
    with Client(groups.home.url, token=ROOT_TOKEN, timeout=DEADLINE_S, learn=False) as client:
        yield client


def test_client_creates_reads_and_deletes_users_roles_and_tokens(client: Client) -> None:
    permissions = (
        Permission(("read",), key="\udcff"),
        Permission(("read", "write"), prefix="app/"),
        Permission(("watch",), start="a", end="d"),
    )
    assert client.roles.set("app", permissions) == client.roles.get("app") == Role("app", permissions)
    assert Role("app", permissions) in client.roles.list()
    user = client.users.set("shop", roles=["app"], password="long enough", limits={"watches": 3})
    assert user == User(
        "shop", ("app",), True, {"requests_per_s": 0, "connections": 0, "watches": 3, "bytes": 0}
    )
    assert (client.users.get("shop"), user.unconfirmed_groups) == (user, ())
    assert client.users.set("shop", remove_password=True) == User("shop", ("app",), False, user.limits)
    token = client.tokens.create("shop", ttl=60, description="for a test")
    assert token.token is not None
    assert token.token not in repr(token)
    assert [(listed.id, listed.token) for listed in client.tokens.list()] == [(token.id, None)]
    assert [client.tokens.delete(token.id).deleted for _ in range(2)] == [1, 0]
    assert (client.users.delete("shop").deleted, client.roles.delete("app").deleted) == (1, 1)
    assert "shop" not in [listed.name for listed in client.users.list()]
    with pytest.raises(NotFound):
        client.users.get("shop")


def test_client_previews_rebalance_and_starts_and_aborts_shard_move(
    client: Client, groups: GroupPair
) -> None:
    table = client.shards.table()
    assert [(group.name, group.shards) for group in table.groups] == [("g1", 256), ("g2", 0)]
    assert (table.endpoint, table.cluster_id) == (groups.home.url, table.group("g1").cluster_id)
    assert sum(shard.target == "g2" for shard in client.shards.rebalance(dry_run=True).shards) == 128
    assert client.shards.poll() == table
    assert client.shards.move(7, "g2").shards[7].target == "g2"
    assert client.shards.abort(7).shards[7].target is None


def test_node_status_and_health_probes_return_failures_instead_of_raising(
    client: Client, groups: GroupPair
) -> None:
    url = groups.home.url
    assert client.nodes.status(url).report is not None
    assert client.nodes.status(DEAD_URL).reason == "connection refused"
    with Client(url, timeout=DEADLINE_S) as anonymous:
        assert isinstance(anonymous.nodes.status(url).rejection, Unauthenticated)
    groups.home.service.barrier_error = NoQuorum("no leader")
    assert client.nodes.health(url).ok
    assert client.nodes.health(url, ready=True).reason == "no quorum"


def test_election_has_single_holder_and_only_holder_can_proclaim(client: Client) -> None:
    first, second = (client.grant(60, key="cron").lease for _ in range(2))
    leader = client.elections.acquire("cron", first, value="a")
    with pytest.raises(LockHeld):
        client.elections.acquire("cron", second, wait=0)
    with pytest.raises(NotHolder):
        client.elections.proclaim("cron", second, "b")
    assert client.elections.info("cron").holder == leader
    assert client.elections.proclaim("cron", first, "b").value == b"b"
    assert [client.elections.release("cron", first).deleted for _ in range(2)] == [1, 0]
    assert client.locks.acquire("cron", second) == client.lock_info("cron").holder


def test_results_expose_raw_response_document_even_after_pickling(client: Client) -> None:
    result = client.commit(b'{"then": [{"put": {"key": "k", "value": "v"}}]}')
    assert (result.succeeded, result.document["results"][0]["put"]["created"]) == (True, True)
    instance = client.add_instance("web", "h:80", id="i1")
    instances = pickle.loads(pickle.dumps(client.instances("web")))
    assert ([listed.lease for listed in instances], instances.document["name"]) == ([instance.lease], "web")


def test_with_endpoints_reuses_credentials_to_download_snapshot_of_other_group(
    client: Client, groups: GroupPair
) -> None:
    with (
        client.with_endpoints(groups.other.url) as other,
        closing(other.snapshots.download()) as download,
    ):
        assert (download.group, download.cluster_id) == ("g2", groups.other.service.cluster_id)
        assert len(download.read(10)) == 10
        assert download.read(1 << 20)
        assert download.read(1) == b""
