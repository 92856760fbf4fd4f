"""Mutants of idle followers, and their scenarios, for ``table.py``.

In each scenario, a client writes to the leader continuously, and one follower lags because it is idle. Any
request that then depends on that follower must be served as if the follower had never been idle.
"""

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from raftkv.consensus.flow_control import SendPacer
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.types import RaftTiming
from raftkv.database import NodeDatabase
from raftkv.database.auth.accounts import AccountStore
from raftkv.database.consistency import Consistency
from raftkv.server.driver import Driver
from raftkv.server.monitors import idle
from raftkv.server.monitors.idle import IdleMonitor
from raftkv.sim.node.server import SimServer
from raftkv.state_machine.commands.operations import Put
from tools.mutants.cluster import PLAN, Request, ScriptedCluster, checked_scenario, scenario
from tools.mutants.mutant import Mutant, edit

_TIMING = RaftTiming(pace_ms=5.0, idle_after_ms=300.0)

# Maximum lag of a follower that isn't idle.
_MAX_ACTIVE_LAG_MS = 10.0

# Long enough for a follower to become idle again.
_OBSERVATION_MS = 1_200

_NETWORK = replace(PLAN.network, min_delay_ms=0.1, mean_delay_ms=0.02)
_LOW_LATENCY_OPTIONS = {"timing": _TIMING, "network": _NETWORK, "fsync_ms": 0.05}

_original_init = IdleMonitor.__init__


class _ContinuousWriter:
    """A client that writes to the leader sequentially, and records when each write was acknowledged."""

    def __init__(self, cluster: ScriptedCluster) -> None:
        self.cluster = cluster
        self.acknowledged_ms: dict[int, float] = {}
        # Wait until the nodes have registered their incarnations and reported that they are idle.
        cluster.wait(2_000)
        cluster.send(cluster.leader, self._write)

    async def _write(self, db: NodeDatabase, deadline: float) -> None:
        while True:
            result = await db.execute(Put(b"k", b"write %d" % len(self.acknowledged_ms)), deadline=deadline)
            self.acknowledged_ms[result.revision] = self.cluster.world.now_ms
            await asyncio.sleep(0.002)

    def lag_ms(self, server: SimServer) -> float:
        """Return how long ago the oldest write that ``server`` lacks was acknowledged."""
        now_ms = self.cluster.world.now_ms
        return now_ms - self.acknowledged_ms.get(server.machine.store.revision + 1, now_ms)

    def wait_for_idle_follower(self) -> SimServer:
        """Wait until a follower lags so far that it must be idle, and return it."""
        for _ in range(500):
            self.cluster.wait(1)
            for server in self.cluster.nodes:
                if self.lag_ms(server) > 1.5 * _MAX_ACTIVE_LAG_MS:
                    return server
        raise AssertionError("no entries are held back from an idle follower")

    def assert_low_lag(self, servers: list[SimServer], duration_ms: int) -> None:
        for _ in range(duration_ms):
            self.cluster.wait(1)
            for server in servers:
                lag_ms = self.lag_ms(server)
                assert lag_ms <= _MAX_ACTIVE_LAG_MS, f"{server.name} is {lag_ms:.0f} ms behind"


def _time_request_ms(cluster: ScriptedCluster, server: SimServer, request: Request[object]) -> float:
    """Send a request, and return how long it took."""

    async def timed(db: NodeDatabase, deadline: float) -> float:
        started_ms = cluster.world.now_ms
        await request(db, deadline)
        return cluster.world.now_ms - started_ms

    return cluster.call(server, timed)


async def _start_watch(db: NodeDatabase, deadline: float) -> None:
    db.watch(b"other", None)


@checked_scenario(**_LOW_LATENCY_OPTIONS)
def watch_on_an_idle_follower(cluster: ScriptedCluster) -> None:
    """Check that a follower keeps up from the start of a watch, and for as long as the watch is open."""
    writer = _ContinuousWriter(cluster)
    writer.wait_for_idle_follower()

    # The follower that completes the majority may change, so each node gets a watch.
    for server in cluster.nodes:
        cluster.send(server, _start_watch)
    cluster.wait(2)
    writer.assert_low_lag(cluster.nodes, _OBSERVATION_MS)


@checked_scenario(**_LOW_LATENCY_OPTIONS)
def stale_reads_on_an_idle_follower(cluster: ScriptedCluster) -> None:
    """Check that even the first read is as fresh as on any follower, and that further reads don't wait."""
    writer = _ContinuousWriter(cluster)
    idle_follower = writer.wait_for_idle_follower()

    async def read(db: NodeDatabase, deadline: float) -> None:
        await db.wait_until_fresh(Consistency("stale"), deadline)
        lag_ms = writer.lag_ms(idle_follower)
        assert lag_ms <= _MAX_ACTIVE_LAG_MS, f"a stale read is {lag_ms:.0f} ms behind"

    assert _time_request_ms(cluster, idle_follower, read) < _TIMING.pace_ms, (
        "the first stale read waits for long"
    )
    for _ in range(_OBSERVATION_MS // 100):
        writer.assert_low_lag([idle_follower], 100)
        assert not _time_request_ms(cluster, idle_follower, read), "a further stale read waits"


@checked_scenario(**_LOW_LATENCY_OPTIONS)
def stale_read_without_the_leader(cluster: ScriptedCluster) -> None:
    """Check that a stale read is served even if the entries that were held back can't arrive."""
    idle_follower = _ContinuousWriter(cluster).wait_for_idle_follower()
    cluster.network.cut_links(cluster.network.node_links(idle_follower.name))
    took_ms = _time_request_ms(
        cluster, idle_follower, lambda db, until: db.wait_until_fresh(Consistency("stale"), until)
    )
    assert took_ms < _MAX_ACTIVE_LAG_MS + 1, f"a stale read waits {took_ms:.0f} ms for the leader"


@checked_scenario(**_LOW_LATENCY_OPTIONS)
def idle_follower_must_confirm(cluster: ScriptedCluster) -> None:
    """Wait for all members to confirm a write, first on the leader and then on the other follower."""
    writer = _ContinuousWriter(cluster)
    for is_leader in (True, False):
        idle_follower = writer.wait_for_idle_follower()
        requester = next(
            server
            for server in cluster.nodes
            if server.is_leader == is_leader and server is not idle_follower
        )
        took_ms = _time_request_ms(
            cluster, requester, lambda db, until: db.node_interface.wait_for_members_to_apply(until)
        )
        assert took_ms < _TIMING.pace_ms, f"{idle_follower.name} confirms a write after {took_ms:.0f} ms"
        cluster.wait(2 * _TIMING.idle_after_ms)


# The simulator's model doesn't cover accounts.
@scenario(**_LOW_LATENCY_OPTIONS)
def idle_follower_must_check_credentials(cluster: ScriptedCluster) -> None:
    """Enable authentication while the idle follower lags."""
    writer = _ContinuousWriter(cluster)
    idle_follower = writer.wait_for_idle_follower()
    # The query for confirmations would wake the follower, too, and so hide the mutant.
    with patch.object(AccountStore, "wait_for_propagation"):
        cluster.send(cluster.leader, lambda db, until: db.accounts.set_auth_required(until))
        cluster.wait(_TIMING.pace_ms)
    assert idle_follower.node is not None
    assert idle_follower.node.database.accounts.auth_required, (
        f"{idle_follower.name} still serves clients without credentials"
    )


@checked_scenario(**_LOW_LATENCY_OPTIONS)
def active_follower_hangs(cluster: ScriptedCluster) -> None:
    """Stall the active follower. The idle follower must replace it in the majority within ``pace_ms``."""
    writer = _ContinuousWriter(cluster)
    idle_follower = writer.wait_for_idle_follower()
    active_follower = next(
        server for server in cluster.nodes if not server.is_leader and server is not idle_follower
    )
    cluster.network.clog_links(cluster.network.node_links(active_follower.name), cluster.world.now_ms + 200)
    put = Put(b"k", b"meanwhile")
    took_ms = _time_request_ms(cluster, cluster.leader, lambda db, until: db.execute(put, deadline=until))
    assert took_ms < _TIMING.pace_ms + 1, f"a write waits {took_ms:.0f} ms for {idle_follower.name}"


@checked_scenario(**_LOW_LATENCY_OPTIONS)
def followers_report_nothing(cluster: ScriptedCluster) -> None:
    """Check that a follower that reports no idle status counts as active, because it may have watches."""
    writer = _ContinuousWriter(cluster)
    with patch.object(IdleMonitor, "refresh_idle_status", lambda _: {}):
        cluster.wait(600)
        writer.assert_low_lag(cluster.nodes, 200)


def _noop(*_: Any) -> None:
    pass


def _init_without_waiters(self: IdleMonitor, core: Any, has_waiters: Any) -> None:
    _original_init(self, core, lambda: False)


async def _skip_catch_up(self: IdleMonitor, deadline: float) -> None:
    self.on_client_activity()


def _mark_all_followers_idle(self: IdleMonitor) -> None:
    self._node.set_idle_followers(dict.fromkeys(self._node.membership.members, self._context.clock() * 1000))


ALL = (
    Mutant(
        "idle follower doesn't report a new watch",
        ((IdleMonitor, "on_client_activity", _noop),),
        scenario=watch_on_an_idle_follower,
    ),
    Mutant(
        "idle follower ignores its open watches",
        ((IdleMonitor, "__init__", _init_without_waiters),),
        scenario=watch_on_an_idle_follower,
    ),
    Mutant(
        "idle follower serves reads before catching up",
        ((IdleMonitor, "catch_up_for_stale_read", _skip_catch_up),),
        scenario=stale_reads_on_an_idle_follower,
    ),
    Mutant(
        "idle follower blocks reads without a leader",
        ((idle, "_CATCH_UP_WAIT_FACTOR", 1_000),),
        scenario=stale_read_without_the_leader,
    ),
    Mutant(
        "idle follower not woken for confirmations",
        ((ConsensusNode, "wake_followers", _noop),),
        scenario=idle_follower_must_confirm,
    ),
    Mutant(
        "idle follower keeps stale permissions",
        ((Driver, "wake_followers", _noop),),
        scenario=idle_follower_must_check_credentials,
    ),
    Mutant(
        "idle follower delays the quorum",
        (
            edit(
                SendPacer,
                "postpone_next_send",
                "min(now_ms + timing.pace_ms, self.last_send_at_ms + max_delay_ms)",
                "self.last_send_at_ms + timing.heartbeat_ms",
            ),
        ),
        scenario=active_follower_hangs,
    ),
    Mutant(
        "every follower treated as an idle follower",
        ((IdleMonitor, "update_idle_peers", _mark_all_followers_idle),),
        scenario=followers_report_nothing,
    ),
)
