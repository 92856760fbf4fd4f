"""Tests that a key's TTL runs during an outage, and that no wrong clock ends it early."""

import asyncio
import signal
from collections.abc import Sequence
from pathlib import Path

import pytest

from raftkv.replica.replica import Replica
from raftkv.server.os_environment import OsEnvironment
from tests.support.cluster.clocks import set_clocks
from tests.support.cluster.members import add_member, start_new_node, until_voters
from tests.support.server.in_memory import FakeWalWriter
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

pytestmark = pytest.mark.slow

HOUR_S = 3_600
YEAR_S = 365 * 24 * HOUR_S
OUTAGE_S = 20
# The margin of 2 s, and a little for elections.
MAX_LATE_S = 2.5
SETTLE_S = 3
LONG_TIMEOUTS = ["--election-timeout-min", "4s", "--election-timeout-max", "6s", "--disk-timeout", "60s"]


@pytest.fixture(autouse=True)
async def clock_errors_s(monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    errors_s: dict[str, float] = {}
    set_clocks(monkeypatch, errors_s)
    return errors_s


def now_s() -> float:
    return asyncio.get_running_loop().time()


def send(number: int, *nodes: HarnessNode) -> None:
    for node in nodes:
        node.signal(number)


async def put_keys(cluster: ProcessCluster, node: HarnessNode) -> float:
    """Write a short-lived and a long-lived key, and return when the second one is due."""
    await asyncio.sleep(SETTLE_S)
    due_s = now_s() + HOUR_S
    for key, ttl_s in ("long", HOUR_S), ("code", 5):
        assert (await cluster.put(node, key, "secret", f"?ttl={ttl_s}s")).status in (200, 201)
    return due_s


async def measure_lateness_s(cluster: ProcessCluster, nodes: Sequence[HarnessNode], due_s: float) -> float:
    reply = await cluster.get(await cluster.leader(nodes), "long", "?format=json")
    assert reply.status == 200, "the key has ended early"
    # Cluster time is rounded to milliseconds.
    return round(now_s() + reply.body["remaining_ms"] / 1000 - due_s, 2)


async def ask_for_code(cluster: ProcessCluster, nodes: Sequence[HarnessNode]) -> None:
    """Check that the first requests of each kind, on each node, don't find the key."""

    async def ask(node: HarnessNode, method: str, path: str, **options: object) -> None:
        while (reply := await cluster.request(method, node, path, **options)).status >= 500:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert reply.status in (200, 404)
        assert "secret" not in str(reply.body)

    async with asyncio.TaskGroup() as group:
        for node in nodes:
            group.create_task(ask(node, "GET", "/v1/kv/code"))
            group.create_task(ask(node, "GET", "/v1/kv/code?consistency=lease"))
            group.create_task(ask(node, "POST", "/v1/txn", json={"then": [{"touch": {"key": "code"}}]}))


async def kill_and_restart(
    cluster: ProcessCluster, nodes: Sequence[HarnessNode], back: Sequence[HarnessNode] = ()
) -> None:
    for node in nodes:
        node.kill()
    await asyncio.sleep(OUTAGE_S)
    for node in back or nodes:
        node.start()
    for node in back or nodes:
        await cluster.until_serving(node)


@pytest.mark.parametrize(
    ("size", "consensus"), [(1, "raft"), (3, "raft"), (3, "paxos"), (3, "zab"), (5, "raft")]
)
async def test_key_ttl_counts_a_stop_of_all_nodes_but_a_lease_does_not(
    tmp_path: Path, size: int, consensus: str
) -> None:
    async with launch_cluster(tmp_path, size, options=["--consensus", consensus]) as cluster:
        leader = await cluster.leader()
        due_s = await put_keys(cluster, leader)
        lease = (await cluster.request("POST", leader, "/v1/leases", json={"ttl": "5s"})).body["lease"]
        await kill_and_restart(cluster, cluster.nodes)
        await ask_for_code(cluster, cluster.nodes)
        assert 0 <= await measure_lateness_s(cluster, cluster.nodes, due_s) < MAX_LATE_S
        assert (await cluster.request("POST", leader, f"/v1/leases/{lease}/keepalive")).status == 200


@pytest.mark.parametrize("does_leader_survive", [False, True])
async def test_key_ttl_counts_the_time_without_a_majority(tmp_path: Path, does_leader_survive: bool) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        due_s = await put_keys(cluster, leader)
        await kill_and_restart(
            cluster, cluster.others(leader if does_leader_survive else cluster.others(leader)[0])
        )
        await ask_for_code(cluster, cluster.nodes)
        assert 0 <= await measure_lateness_s(cluster, cluster.nodes, due_s) < MAX_LATE_S


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("does_leader_stop_first", [False, True])
@pytest.mark.parametrize("does_leader_wake_first", [False, True])
async def test_key_ttl_counts_a_freeze(
    tmp_path: Path, size: int, does_leader_stop_first: bool, does_leader_wake_first: bool
) -> None:
    """Those that stop first will read outdated heartbeats and clock reports when they wake."""
    async with launch_cluster(tmp_path, size, options=["--leader-lease", "250ms"]) as cluster:
        leader = await cluster.leader()
        due_s = await put_keys(cluster, leader)
        groups = [leader], cluster.others(leader)

        async def send_in_turn(number: int, is_leader_first: bool, gap_s: float) -> None:
            for group in groups if is_leader_first else reversed(groups):
                send(number, *group)
                await asyncio.sleep(gap_s)

        await send_in_turn(signal.SIGSTOP, does_leader_stop_first, 0.27)
        await asyncio.sleep(OUTAGE_S)
        await asyncio.gather(
            ask_for_code(cluster, cluster.nodes), send_in_turn(signal.SIGCONT, does_leader_wake_first, 0.1)
        )
        # A report that is less than a second old passes for current.
        assert 0 <= await measure_lateness_s(cluster, cluster.nodes, due_s) < MAX_LATE_S + 1


@pytest.mark.parametrize("consensus", ["raft", "paxos", "zab"])
@pytest.mark.parametrize("leader_sleeps_s", [0, 4, 10])
async def test_key_ttl_counts_an_outage_in_which_the_leader_stays_in_office(
    tmp_path: Path, consensus: str, leader_sleeps_s: int
) -> None:
    async with launch_cluster(tmp_path, options=[*LONG_TIMEOUTS, "--consensus", consensus]) as cluster:
        leader = await cluster.leader()
        first, second = cluster.others(leader)
        due_s = await put_keys(cluster, leader)
        send(signal.SIGSTOP, *cluster.nodes)
        await asyncio.sleep(leader_sleeps_s)
        send(signal.SIGCONT, leader)
        await asyncio.sleep(OUTAGE_S)
        send(signal.SIGCONT, first)
        await ask_for_code(cluster, [leader, first])
        assert 0 <= await measure_lateness_s(cluster, [leader, first], due_s) < MAX_LATE_S
        send(signal.SIGCONT, second)


@pytest.mark.parametrize("leader_wakes_after_s", [0.0, 1.0, 1.85])
async def test_key_ttl_counts_an_outage_if_a_follower_has_heard_only_a_leader_without_a_majority(
    tmp_path: Path, leader_wakes_after_s: float
) -> None:
    timeouts = ["--election-timeout-min", "1s", "--election-timeout-max", "2s", "--disk-timeout", "60s"]
    async with launch_cluster(tmp_path, 5, options=timeouts) as cluster:
        leader = await cluster.leader()
        early, *others = cluster.others(leader)
        due_s = await put_keys(cluster, leader)
        # It alone has the last entry, so it wins the election.
        for node in others:
            node.kill()
        await cluster.put(leader, "last", "", "?timeout=100ms")
        send(signal.SIGSTOP, early)
        await asyncio.sleep(0.15)
        send(signal.SIGSTOP, leader)
        await asyncio.sleep(OUTAGE_S)
        send(signal.SIGCONT, early)
        await asyncio.sleep(leader_wakes_after_s)
        send(signal.SIGCONT, leader)
        await asyncio.sleep(0.6)
        leader.kill()
        survivors = [early, *others[:2]]
        for node in others[:2]:
            node.start()
        assert await cluster.leader(survivors) is early
        await ask_for_code(cluster, survivors)
        assert 0 <= await measure_lateness_s(cluster, survivors, due_s) < MAX_LATE_S


@pytest.mark.parametrize("is_suspended", [False, True])
async def test_key_ttl_counts_a_suspended_host_but_no_jump_of_the_clocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock_errors_s: dict[str, float], is_suspended: bool
) -> None:
    suspended_s = 0
    monkeypatch.setattr(OsEnvironment, "get_suspended_s", lambda _: suspended_s)
    async with launch_cluster(tmp_path) as cluster:
        due_s = await put_keys(cluster, await cluster.leader())
        # Either way, the event loop's clock notices nothing.
        clock_errors_s |= {node.name: 600 for node in cluster.nodes}
        if is_suspended:
            suspended_s = 600
            await ask_for_code(cluster, cluster.nodes)
        await asyncio.sleep(SETTLE_S)
        assert 0 <= await measure_lateness_s(cluster, cluster.nodes, due_s - suspended_s) < MAX_LATE_S
        # Nor does a later outage count the jump.
        await kill_and_restart(cluster, cluster.nodes)
        assert 0 <= await measure_lateness_s(cluster, cluster.nodes, due_s - suspended_s) < 2 * MAX_LATE_S


async def test_outage_is_counted_after_the_clocks_were_set_back(
    tmp_path: Path, clock_errors_s: dict[str, float]
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        due_s = await put_keys(cluster, await cluster.leader())
        clock_errors_s |= {node.name: -600 for node in cluster.nodes}
        await asyncio.sleep(12)
        await kill_and_restart(cluster, cluster.nodes)
        assert 0 <= await measure_lateness_s(cluster, cluster.nodes, due_s) < MAX_LATE_S


@pytest.mark.parametrize("error_s", [YEAR_S, -YEAR_S])
@pytest.mark.parametrize("size", [3, 5])
async def test_minority_of_wrong_clocks_ends_no_key_early(
    tmp_path: Path, clock_errors_s: dict[str, float], error_s: float, size: int
) -> None:
    async with launch_cluster(tmp_path, size) as cluster:
        leader = await cluster.leader()
        due_s = await put_keys(cluster, leader)
        nodes = [leader, *cluster.others(leader)]
        clock_errors_s |= {node.name: error_s for node in nodes[: size // 2]}
        await asyncio.sleep(12)
        # Only the wrong clocks and one right one return, and then the others.
        majority, rest = nodes[: size // 2 + 1], nodes[size // 2 + 1 :]
        await kill_and_restart(cluster, nodes, majority)
        assert await measure_lateness_s(cluster, majority, due_s) >= 0
        await asyncio.sleep(12)
        await kill_and_restart(cluster, majority, nodes)
        assert await measure_lateness_s(cluster, nodes, due_s) >= 0
        assert all(node.alive for node in rest)


async def test_old_report_of_a_dead_node_makes_no_majority_with_a_wrong_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock_errors_s: dict[str, float]
) -> None:
    """All hosts are suspended. One clock misses that time, and so does a dead node's last report."""
    suspended_s = 0
    monkeypatch.setattr(OsEnvironment, "get_suspended_s", lambda _: suspended_s)
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        slow, dead = cluster.others(leader)
        await asyncio.sleep(SETTLE_S)
        dead.kill()
        suspended_s = 600
        clock_errors_s |= {leader.name: suspended_s, dead.name: suspended_s}
        due_s = await put_keys(cluster, leader)
        await kill_and_restart(cluster, [leader, slow], cluster.nodes)
        assert await measure_lateness_s(cluster, cluster.nodes, due_s) >= 0


@pytest.mark.parametrize("hands_over", [False, True])
async def test_outage_is_counted_if_the_leader_goes_during_its_hold(
    tmp_path: Path, clock_errors_s: dict[str, float], hands_over: bool
) -> None:
    async with launch_cluster(tmp_path, 5) as cluster:
        due_s = await put_keys(cluster, await cluster.leader())
        # The first leader waits for a second, because the others' clocks differ from its own.
        first, *others = cluster.nodes
        clock_errors_s[first.name] = -YEAR_S
        await kill_and_restart(cluster, cluster.nodes)
        assert await cluster.leader() is first
        await asyncio.sleep(0.3)
        first.signal(signal.SIGTERM if hands_over else signal.SIGKILL)
        await ask_for_code(cluster, others)
        assert 0 <= await measure_lateness_s(cluster, others, due_s) < MAX_LATE_S


async def test_key_that_is_written_during_a_stall_survives_the_next_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cluster time stands still while the disk stalls, so the offset from before the stall is too low."""
    async with launch_cluster(tmp_path, 1) as cluster:
        [node] = cluster.nodes
        await asyncio.sleep(SETTLE_S)
        finish_write = FakeWalWriter._complete_next_operation
        stalled: list[FakeWalWriter] = []

        def stall(writer: FakeWalWriter) -> None:
            stalled.append(writer)

        with monkeypatch.context() as patch:
            patch.setattr(FakeWalWriter, "_complete_next_operation", stall)
            await cluster.put(node, "first", "", "?timeout=15s")
            due_s = now_s() + HOUR_S
            put = asyncio.create_task(cluster.put(node, "long", "", f"?ttl={HOUR_S}s"))
            await asyncio.sleep(0.01)
            # Nothing that is appended after the put reaches the disk.
            for writer in stalled.copy():
                writer._loop.call_soon(finish_write, writer)
            assert (await put).status in (200, 201)
            node.kill()
        await kill_and_restart(cluster, [node])
        assert await measure_lateness_s(cluster, [node], due_s) >= 0


async def test_idle_cluster_and_short_failover_append_nothing_for_ttls(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        await asyncio.sleep(SETTLE_S)
        index = (await cluster.require_status(leader))["commit_index"]
        await asyncio.sleep(60)
        leader.kill()
        successor = await cluster.leader(cluster.others(leader))
        await asyncio.sleep(SETTLE_S)
        # The one new entry opens the term.
        assert (await cluster.require_status(successor))["commit_index"] == index + 1


async def assert_transfer_appends_nothing_for_ttls(cluster: ProcessCluster, target: HarnessNode) -> None:
    leader = await cluster.leader()
    index = (await cluster.require_status(leader))["commit_index"]
    reply = await cluster.request("POST", leader, "/v1/cluster/leader", json={"id": target.name})
    assert reply.status == 200, reply
    await asyncio.sleep(SETTLE_S)
    assert await cluster.leader() is target
    assert (await cluster.require_status(target))["commit_index"] == index + 1


@pytest.mark.parametrize("consensus", ["raft", "paxos", "zab"])
@pytest.mark.parametrize("does_restart", [False, True])
async def test_follower_gets_in_touch_with_an_idle_cluster(
    tmp_path: Path, consensus: str, does_restart: bool
) -> None:
    """It has restarted, or was frozen while the others had an outage."""
    async with launch_cluster(tmp_path, options=["--consensus", consensus]) as cluster:
        follower, *_ = cluster.others(await cluster.leader())
        await asyncio.sleep(SETTLE_S)
        if does_restart:
            await kill_and_restart(cluster, [follower])
        else:
            send(signal.SIGSTOP, follower)
            await kill_and_restart(cluster, cluster.others(follower))
            await cluster.leader(cluster.others(follower))
            send(signal.SIGCONT, follower)
        await asyncio.sleep(SETTLE_S)
        await assert_transfer_appends_nothing_for_ttls(cluster, follower)


async def test_new_member_gets_in_touch_with_an_idle_cluster(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1) as cluster:
        [leader] = cluster.nodes
        new = start_new_node(cluster, "n2", leader)
        await add_member(cluster, new, leader)
        await until_voters(cluster, leader, "n1", "n2")
        await asyncio.sleep(SETTLE_S)
        await assert_transfer_appends_nothing_for_ttls(cluster, new)


async def test_followers_that_miss_no_time_ask_for_no_evidence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A read barrier would keep the leader from treating them as idle."""
    async with launch_cluster(tmp_path) as cluster:
        await put_keys(cluster, await cluster.leader())
        barriers: list[object] = []
        monkeypatch.setattr(Replica, "add_read_barrier", lambda *arguments, **_: barriers.append(arguments))
        await asyncio.sleep(30)
        assert not barriers
