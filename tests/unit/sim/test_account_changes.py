"""Tests of how long an account change waits for the other nodes. All times are virtual.

It must wait until each peer has applied it or has been unreachable for a while, or else for two seconds.
"""

import asyncio
from collections.abc import Callable

import pytest

from raftkv.consensus.messages import AppliedIndexReply, Envelope
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import AddLearner, MembershipChange, RemoveMember
from raftkv.replica.pending import Completion
from raftkv.replica.replica import Replica
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.plan import NetworkPlan
from tools.mutants.cluster import Script, ScriptedCluster, scenario
from tools.mutants.races import SETTLE_MS

LIMIT_MS = 2_000
POLL_MS = 50
REPORT_INTERVAL_MS = 250

pytestmark = pytest.mark.slow


def play(script: Script, **changes: object) -> None:
    def settle_and_play(cluster: ScriptedCluster) -> None:
        cluster.wait(SETTLE_MS)
        script(cluster)

    report = scenario(**changes)(settle_and_play)(0)
    assert report.failure is None, report.failure


def start_change(cluster: ScriptedCluster, server: SimServer, role: str = "app") -> asyncio.Future[bool]:
    return cluster.send(server, lambda db, deadline: db.accounts.put_role(role, [], deadline=deadline))


def has_change(server: SimServer, role: str = "app") -> bool:
    return server.node is not None and server.node.database.accounts.get_role(role) is not None


def finish_ms(cluster: ScriptedCluster, change: asyncio.Future[bool]) -> float:
    """Return the time until ``change`` succeeds."""
    started_ms = cluster.world.now_ms
    cluster.wait_until(change.done, "the change doesn't end")
    assert change.result()
    return cluster.world.now_ms - started_ms


def find_slowest_change_ms(cluster: ScriptedCluster, servers: list[SimServer]) -> float:
    """Make changes through each of ``servers``, and check that they all have each one when it ends."""
    durations_ms = []
    for number, server in enumerate(servers * 4):
        role = f"role{number}"
        durations_ms.append(finish_ms(cluster, start_change(cluster, server, role)))
        assert all(has_change(other, role) for other in servers)
    return max(durations_ms)


def split_roles(cluster: ScriptedCluster) -> tuple[SimServer, SimServer, SimServer]:
    """Return the leader and two followers."""
    followers = [server for server in cluster.nodes if not server.is_leader]
    return cluster.leader, followers[0], followers[1]


def kill_and_wait_until_ignored(cluster: ScriptedCluster, dead: SimServer) -> None:
    dead.kill()
    # The simulator tells only some peers of a process exit, and has no pings that would tell the others.
    for server in cluster.nodes:
        server.on_peer_lost(dead.name)
    cluster.wait(3_000)


def change_members(cluster: ScriptedCluster, change: MembershipChange) -> None:
    cluster.call(
        cluster.leader, lambda db, until: db.node_interface.change_members(change, force=True, deadline=until)
    )


def test_change_does_not_wait_for_status_reports() -> None:
    def script(cluster: ScriptedCluster) -> None:
        assert find_slowest_change_ms(cluster, cluster.nodes) < POLL_MS

    play(script)


def test_change_takes_one_more_round_trip_to_distant_members() -> None:
    round_trip_ms = 60

    def script(cluster: ScriptedCluster) -> None:
        leader = cluster.leader
        for number in range(8):
            change = start_change(cluster, leader, f"role{number}")
            while not has_change(leader, f"role{number}"):
                cluster.wait(1)
            # Other writes raise the applied index meanwhile.
            leader.put(b"k", b"v", LIMIT_MS)
            assert round_trip_ms - 2 < finish_ms(cluster, change) < round_trip_ms + 15

    play(script, network=NetworkPlan(min_delay_ms=round_trip_ms / 2))


def test_member_that_has_been_down_for_a_while_does_not_delay_change() -> None:
    def script(cluster: ScriptedCluster) -> None:
        leader, follower, dead = split_roles(cluster)
        kill_and_wait_until_ignored(cluster, dead)
        # This request waits for the dead member, and must not hold up later ones.
        blocked = cluster.send(leader, lambda db, until: db.node_interface.wait_for_members_to_apply(until))
        assert find_slowest_change_ms(cluster, [leader, follower]) < POLL_MS
        assert not blocked.done()

    play(script)


@pytest.mark.parametrize("fault", [SimServer.pause, SimServer.kill])
@pytest.mark.parametrize("at_leader", [True, False])
def test_change_waits_two_seconds_for_member_that_has_just_failed(
    fault: Callable[[SimServer], None], at_leader: bool
) -> None:
    def script(cluster: ScriptedCluster) -> None:
        leader, follower, failed = split_roles(cluster)
        fault(failed)
        change = start_change(cluster, leader if at_leader else follower)
        assert LIMIT_MS <= finish_ms(cluster, change) < LIMIT_MS + 2 * POLL_MS

    play(script)


def test_change_waits_for_member_that_has_stored_but_not_applied_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def script(cluster: ScriptedCluster) -> None:
        leader, _, slow = split_roles(cluster)
        apply = Replica.apply

        def apply_nothing(replica: Replica, ready: Ready) -> list[Completion]:
            if replica is not slow.replica:
                return apply(replica, ready)
            replica._unapplied_entries += ready.committed
            return []

        with monkeypatch.context() as patch:
            patch.setattr(Replica, "apply", apply_nothing)
            change = start_change(cluster, leader)
            cluster.wait(1_000)
        assert slow.replica is not None
        assert slow.replica.node.commit_index > slow.replica.last_applied
        assert not change.done()
        assert finish_ms(cluster, change) < REPORT_INTERVAL_MS
        assert has_change(slow)

    play(script)


def test_status_report_ends_wait_for_member_whose_disk_hangs() -> None:
    def script(cluster: ScriptedCluster) -> None:
        leader, _, slow = split_roles(cluster)
        slow.fsync_gate.hang()
        assert finish_ms(cluster, start_change(cluster, leader)) < REPORT_INTERVAL_MS + 2 * POLL_MS
        assert has_change(slow)

    play(script)


@pytest.mark.parametrize("event", ["none", "late reply", "restart", "leader change", "removal of another"])
def test_change_waits_until_lagging_member_has_applied_it(event: str) -> None:
    def script(cluster: ScriptedCluster) -> None:
        leader, requester, lagging = split_roles(cluster)
        assert requester.replica is not None
        old_reply = AppliedIndexReply(requester.replica.last_applied)
        others = [server for server in cluster.nodes if server not in (leader, requester, lagging)]
        lagging_until_ms = cluster.world.now_ms + 1_500
        cluster.network.stall_entries(cluster.network.incoming_links(lagging.name), lagging_until_ms)
        change = start_change(cluster, requester)
        cluster.wait(100)
        assert has_change(requester)

        if event == "late reply":
            term = requester.replica.node.current_term
            requester.receive_envelopes([Envelope(lagging.name, requester.name, term, old_reply)] * 2)
        elif event == "restart":
            lagging.kill()
            lagging.start()
        elif event == "leader change":
            leader.transfer_leadership(requester.name, LIMIT_MS)
            cluster.wait_until(lambda: requester.is_leader, "the leader doesn't change")
        elif event == "removal of another":
            change_members(cluster, RemoveMember(others[0].name))
        cluster.wait(lagging_until_ms - cluster.world.now_ms - 1)
        assert not has_change(lagging)
        assert not change.done()
        finish_ms(cluster, change)
        assert has_change(lagging)

    play(script, size=5)


def test_change_stops_waiting_for_member_that_is_removed() -> None:
    def script(cluster: ScriptedCluster) -> None:
        leader, _, paused = split_roles(cluster)
        paused.pause()
        change = start_change(cluster, leader)
        cluster.wait(500)
        assert not change.done()
        change_members(cluster, RemoveMember(paused.name))
        assert finish_ms(cluster, change) <= POLL_MS

    play(script)


def test_change_waits_for_learner() -> None:
    def script(cluster: ScriptedCluster) -> None:
        leader, _, learner = split_roles(cluster)
        change_members(cluster, RemoveMember(learner.name))
        change_members(cluster, AddLearner(learner.name, f"{learner.name}:1", promote=False))
        cluster.wait(3_000)
        assert find_slowest_change_ms(cluster, cluster.nodes) < POLL_MS
        assert leader.replica is not None
        assert learner.name not in leader.replica.node.membership.voters
        learner.pause()
        assert finish_ms(cluster, start_change(cluster, leader)) >= LIMIT_MS

    play(script)


def test_change_waits_for_member_that_reconnects_after_the_query() -> None:
    def script(cluster: ScriptedCluster) -> None:
        leader, slow, returning = split_roles(cluster)
        kill_and_wait_until_ignored(cluster, returning)
        slow.pause()
        cluster.network.stall_entries(cluster.network.incoming_links(returning.name), 60_000)
        change = start_change(cluster, leader)
        cluster.wait(100)
        returning.start()
        cluster.wait(1_000)
        slow.resume()
        cluster.wait(500)
        assert has_change(slow)
        assert not has_change(returning)
        assert not change.done()

    play(script, size=5)
