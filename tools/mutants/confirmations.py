"""Mutants and scenarios for writes confirmed by all members, for ``table.py``."""

import asyncio

from raftkv.consensus.follower import FollowerHandler
from raftkv.consensus.messages import Envelope, Heartbeat
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.types import AddLearner, Index, MembershipChange, NodeId, RemoveMember
from raftkv.database import NodeDatabase
from raftkv.database.auth import guard
from raftkv.database.auth.accounts import AccountStore
from raftkv.database.auth.permissions import Action, Permission
from raftkv.database.auth.sessions import Authenticator, Session
from raftkv.database.authorized import AuthorizedDatabase
from raftkv.database.consistency import Consistency, wait_until_fresh
from raftkv.errors import RaftkvError, Unauthenticated
from raftkv.replica.confirmations import PendingReplicationConfirmations
from raftkv.replica.replica import Replica
from raftkv.sim.node.server import SimServer
from raftkv.state_machine.commands.operations import Put
from tools.mutants.cluster import ScriptedCluster, checked_scenario, scenario
from tools.mutants.mutant import Mutant, edit
from tools.mutants.races import SETTLE_MS

_ORIGINAL_BEFORE_READY = PendingReplicationConfirmations.before_ready
_MINUTE_MS = 60_000.0


def _find_unconfirmed_members(cluster: ScriptedCluster, server: SimServer) -> list[NodeId]:
    return cluster.call(server, lambda db, deadline: db.node_interface.wait_for_members_to_apply(deadline))


@checked_scenario()
def member_misses_the_commit(cluster: ScriptedCluster) -> None:
    """Check that a follower doesn't confirm an entry that it has stored but doesn't know is committed."""
    cluster.wait(SETTLE_MS)
    leader = cluster.leader
    requester, lagging = [server for server in cluster.nodes if server is not leader]
    assert lagging.replica is not None
    log = lagging.replica.node.log
    last_index = log.last_index
    leader.fsync_gate.hang()
    requester.fsync_gate.hang()
    leader.put(b"k", b"new", 5_000)
    cluster.wait(20)
    assert log.last_index > last_index, f"{lagging.name} doesn't get the entry"
    cluster.network.cut_links([(leader.name, lagging.name)])
    leader.fsync_gate.resume()
    requester.fsync_gate.resume()
    cluster.wait_until(lambda: requester.machine.store.get(b"k") is not None, "the entry isn't committed")
    assert _find_unconfirmed_members(cluster, requester) == [lagging.name], (
        f"{lagging.name} confirms what it can't read"
    )
    cluster.network.heal_all()
    assert not _find_unconfirmed_members(cluster, requester)


@checked_scenario()
def member_has_a_hung_disk(cluster: ScriptedCluster) -> None:
    """Check that a follower doesn't confirm an applied entry that a power cut could still lose."""
    cluster.wait(SETTLE_MS)
    leader = cluster.leader
    follower = cluster.follower
    follower.fsync_gate.hang()
    cluster.put(leader, b"first")
    cluster.put(leader, b"second")
    cluster.wait(20)
    assert follower.machine.store.get(b"k") is not None, f"{follower.name} applies nothing"
    assert _find_unconfirmed_members(cluster, leader) == [follower.name], (
        f"{follower.name} confirms what it may forget"
    )
    follower.fsync_gate.resume()
    assert not _find_unconfirmed_members(cluster, leader)


@checked_scenario()
def old_heartbeat_after_a_restart(cluster: ScriptedCluster) -> None:
    """Restart a follower after it confirms a write, then deliver a heartbeat that predates the write."""
    cluster.wait(SETTLE_MS)
    leader = cluster.leader
    follower = cluster.follower
    assert leader.replica is not None
    term = leader.replica.node.current_term
    committed = leader.replica.node.commit_index
    cluster.put(leader, b"new")
    assert not _find_unconfirmed_members(cluster, leader)
    cluster.network.cut_links(cluster.network.node_links(follower.name))
    follower.kill()
    follower.start()
    cluster.wait_until(lambda: follower.accepts_requests, f"{follower.name} doesn't start")
    assert follower.replica is not None
    follower.replica.step(Envelope(leader.name, follower.name, term, Heartbeat(committed, committed, 0)))
    cluster.wait(cluster.plan.timing.election_timeout_max_ms * 2)
    assert follower.machine.store.get(b"k") is None, "the follower has caught up too early to show anything"
    assert follower.node is not None
    assert follower.node.service.staleness_ms() is None, f"{follower.name} reads without a confirmed write"
    cluster.network.heal_all()
    cluster.start()


def _serves_stale_reads(cluster: ScriptedCluster, server: SimServer, max_staleness_ms: float | None) -> bool:
    consistency = Consistency("stale", max_staleness_ms=max_staleness_ms)
    store = server.machine.store
    try:
        cluster.call(
            server, lambda db, deadline: wait_until_fresh(db.node_interface, store, consistency, deadline)
        )
    except RaftkvError:
        return False
    return True


@checked_scenario()
def member_is_removed_and_added_again(cluster: ScriptedCluster) -> None:
    """Confirm a write while a follower is removed, then re-add the follower before its process exits."""
    cluster.wait(SETTLE_MS)
    leader = cluster.leader
    follower = cluster.follower
    name = follower.name

    def change_members(change: MembershipChange) -> None:
        cluster.call(
            leader,
            lambda db, deadline: db.node_interface.change_members(change, force=False, deadline=deadline),
        )

    assert _serves_stale_reads(cluster, follower, _MINUTE_MS)
    change_members(RemoveMember(name))
    cluster.wait(50)
    cluster.network.cut_links(cluster.network.node_links(name))
    cluster.put(leader, b"new")
    assert not _find_unconfirmed_members(cluster, leader)
    change_members(AddLearner(name, f"{name}:1"))
    assert follower.machine.store.get(b"k") is None, f"{name} has caught up too early to show anything"
    for max_staleness_ms in (None, _MINUTE_MS):
        is_served = _serves_stale_reads(cluster, follower, max_staleness_ms)
        assert not is_served, f"{name} is a member again, and reads without a confirmed write"
    cluster.network.heal_all()
    cluster.start()
    cluster.wait(SETTLE_MS)
    assert _serves_stale_reads(cluster, follower, None), f"{name} has caught up, but serves no stale reads"


# The simulator's model doesn't cover accounts.
@scenario()
def node_stops_during_an_account_change(cluster: ScriptedCluster) -> None:
    """Stop a node's driver, which ends its queries, while an account change waits for a paused member."""
    cluster.wait(SETTLE_MS)
    leader = cluster.leader
    paused = cluster.follower
    paused.pause()
    change = cluster.send(leader, lambda db, deadline: db.accounts.put_role("app", [], deadline=deadline))
    cluster.wait(100)
    assert leader.node is not None
    assert leader.node.database.accounts.get_role("app") is not None, "the change isn't applied"
    leader.loop.post_external_callback(leader.node._driver.stop, "stopping")
    cluster.wait(1_800)
    assert not change.done(), f"an account change is acknowledged although {paused.name} lacks it"
    cluster.wait(200)
    assert change.done(), "an account change waits for more than two seconds"


def _start_guarded_write(cluster: ScriptedCluster, server: SimServer) -> asyncio.Future[None]:
    """Create the user ada, let the node's confirmation expire, and start a write that is already admitted."""
    cluster.wait(SETTLE_MS)
    permissions = [Permission(frozenset({Action.WRITE}), b"k", b"l")]
    cluster.call(server, lambda db, until: db.accounts.put_role("app", permissions, deadline=until))
    cluster.call(
        server, lambda db, until: db.accounts.put_user("ada", roles=["app"], password_hash="", deadline=until)
    )
    cluster.wait(3_000)

    async def write(database: NodeDatabase, deadline: float) -> None:
        session = Authenticator(database.accounts).authenticate_certificate("ada")
        with guard.AccessGuard(database.accounts, session):
            await AuthorizedDatabase(database, session).execute(Put(b"k", b"v"), deadline=deadline)

    return cluster.send(server, write)


@scenario()
def user_is_deleted_while_a_read_barrier_is_delayed(cluster: ScriptedCluster) -> None:
    """Check that a barrier's late response, which predates the deletion, doesn't authorize a write."""
    leader = cluster.leader
    follower = cluster.follower
    write = _start_guarded_write(cluster, follower)
    network = cluster.network
    network.clog_links(network.incoming_links(follower.name), cluster.world.now_ms + 30)
    cluster.wait(10)
    follower.pause()
    cluster.wait(50)
    # The response is now in the follower's socket, but the entries that follow it don't arrive.
    network.cut_links(network.incoming_links(follower.name))
    cluster.call(leader, lambda db, deadline: db.accounts.delete_user("ada", deadline=deadline))
    cluster.wait(3_000)
    follower.resume()
    cluster.wait(50)
    network.heal_all()
    cluster.wait_until(write.done, "the write doesn't end")
    assert isinstance(write.exception(), Unauthenticated), "a deleted user's write is proposed"


@scenario()
def every_read_barrier_is_slow(cluster: ScriptedCluster) -> None:
    """Check that a user can write through a follower whose messages all take over two seconds."""
    follower = cluster.follower
    write = _start_guarded_write(cluster, follower)
    network = cluster.network
    for _ in range(5):
        network.clog_links(network.outgoing_links(follower.name), cluster.world.now_ms + 2_500)
        cluster.wait(2_500)
    assert write.done(), "a write waits for one barrier after another"
    write.result()


def _always_a_member(self: Replica) -> None:
    self._is_member = True


def _confirm_unapplied_entries(self: PendingReplicationConfirmations, applied: Index, now_ms: float) -> None:
    _ORIGINAL_BEFORE_READY(self, self._node.log.last_index, now_ms)


ALL = (
    Mutant(
        "member confirms unapplied entries",
        ((PendingReplicationConfirmations, "before_ready", _confirm_unapplied_entries),),
        scenario=member_misses_the_commit,
    ),
    Mutant(
        "member confirms unpersisted entries",
        ((ConsensusNode, "durable_index", property(lambda node: node.log.last_index)),),
        scenario=member_has_a_hung_disk,
    ),
    Mutant(
        "restarted member trusts a stale heartbeat",
        ((FollowerHandler, "_has_caught_up_since_startup", lambda _: True),),
        scenario=old_heartbeat_after_a_restart,
    ),
    Mutant(
        "a removed node serves stale reads",
        ((Replica, "_update_is_member", _always_a_member),),
        scenario=member_is_removed_and_added_again,
    ),
    Mutant(
        "account change ignores unconfirmed members",
        (edit(AccountStore, "wait_for_propagation", ".difference(query.result())", ""),),
        scenario=node_stops_during_an_account_change,
    ),
    Mutant(
        "write authorized without a confirmation",
        ((Session, "needs_confirmation", lambda _: False),),
        scenario=user_is_deleted_while_a_read_barrier_is_delayed,
    ),
    Mutant(
        "write authorized by a delayed read barrier",
        ((guard, "_MAX_BARRIERS_PER_WRITE", 1),),
        scenario=user_is_deleted_while_a_read_barrier_is_delayed,
    ),
    Mutant(
        "write waits for a fast read barrier",
        ((guard, "_MAX_BARRIERS_PER_WRITE", 1_000),),
        scenario=every_read_barrier_is_slow,
    ),
)
