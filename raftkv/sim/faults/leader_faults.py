"""Faults of leaders at the worst moment.

Leader leases and cluster time depend on when a leader notices that it was replaced. With ``stale_leader``,
it notices that as late as possible: reads through it must fail. The names of the four variants appear in the
trace.

The fault ``divergent_logs`` is for Paxos: two successive leaders have entries that no other node has, so the
log forks. Then a node with a slow disk reaches only these two. It adopts one log, then the other, and leads
while it writes the first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random

from raftkv.consensus.types import NodeId
from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable, format_links
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.network import Link

POLL_MS = 2.0

# The first leader of a fork appends at most this many entries for the fork.
FORK_ENTRIES = 12


@dataclass(slots=True)
class _LogFork:
    # The first leader continues to write while it is disconnected.
    first_leader: SimServer

    # The hub is the node that adopts both logs.
    hub: SimServer

    # The second leader is killed once it has written its first entry.
    second_leader: SimServer | None = None
    cut_links: tuple[Link, ...] = ()


class LeaderFaults:
    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network
        self._progress_fails_until_ms = float("-inf")
        self._current_fork: _LogFork | None = None

    def leader_churn(self) -> None:
        """Makes leaders fail soon after their election and come back, as in figure 8 of the Raft paper."""
        until_ms = self._world.now_ms + self._injector.random.uniform(1, 4) * self._plan.outage_ms
        self._fail_leaders(until_ms, self._injector.random.choice((2.0, 10.0, 60.0)), self._injector.random)

    def _fail_leaders(self, until_ms: float, mean_pause_ms: float, random: Random) -> None:
        if self._world.now_ms > until_ms:
            return
        for server in self._injector.current_leaders():
            random.choice((self._injector.cut_power, self._injector.disconnect))(server)
        pause_ms = random.expovariate(1 / mean_pause_ms)
        self._injector.call_later(pause_ms, partial(self._fail_leaders, until_ms, mean_pause_ms, random))

    def fail_on_progress(self) -> None:
        """Makes nodes fail before the others learn of their election or commit: the rest of figure 8."""
        for_ms = self._injector.random.uniform(0.2, 2) * self._plan.outage_ms
        self._progress_fails_until_ms = self._world.now_ms + for_ms

    def on_election(self, name: NodeId) -> None:
        """Called at each election. Some leaders are disconnected before their first entry is replicated."""
        self._on_election_during_fork(name)
        if self._injector.random.random() < 0.5:
            self._fail_after_progress(name, self._cut_outgoing)

    def on_commit(self, name: NodeId) -> None:
        """Called when ``name`` is the first node to commit an entry."""
        self._fail_after_progress(
            name, self._injector.random.choice((self._injector.cut_power, self._cut_outgoing))
        )

    def _fail_after_progress(self, name: NodeId, fail: Callable[[SimServer], object]) -> None:
        if self._world.now_ms < self._progress_fails_until_ms:
            self._injector.fail_soon(
                self._injector.servers_by_name[name], "fault after an election or commit", fail
            )

    def _cut_outgoing(self, server: SimServer) -> None:
        """Cuts the server's outgoing links, or all of its links. Messages in flight are lost, too."""
        self._injector.cut_links(
            self._injector.random.choice((self._network.outgoing_links, self._network.node_links))(
                server.name
            )
        )

    def reelect_leader(self) -> None:
        """Disconnects a leader until another node is elected, and then has it elected again.

        The time for which it was disconnected must not count as cluster time.
        """
        leader = self._injector.pick_leader()
        cut = self._network.cut_links(self._list_bidirectional_links(leader))
        self._world.trace(f"{leader.name} is cut off until another one leads")
        until_ms = self._world.now_ms + 4 * self._plan.timing.election_timeout_max_ms
        self._await_successor(leader, cut, until_ms)

    def _await_successor(self, former: SimServer, cut: list[Link], until_ms: float) -> None:
        successors = [server for server in self._injector.current_leaders() if server is not former]
        if not successors and self._world.now_ms < until_ms:
            self._injector.call_later(POLL_MS, partial(self._await_successor, former, cut, until_ms))
            return
        self._injector.heal_links(cut)
        for attempt in range(1, 6):
            for server in successors:
                self._injector.call_later(
                    attempt * POLL_MS, partial(self._injector.request_transfer, server, former.name)
                )

    def stale_leader(self) -> None:
        leader = self._injector.pick_leader()
        variants: list[Callable[[SimServer], None]] = [
            self._delay_follower_replies,
            self._isolate_and_notify_followers,
        ]
        if self._plan.timing.lease_ms:
            variants += [self._restart_followers_during_lease, self._delay_leadership_transfer]
        variant = self._injector.random.choice(variants)
        self._world.trace(f"{leader.name} becomes stale:{variant.__name__.replace('_', ' ')}")
        variant(leader)

    def _delay_follower_replies(self, leader: SimServer) -> None:
        """Delays the followers' replies until they have noticed that their connections are broken."""
        timing = self._plan.timing
        random = self._injector.random
        now_ms = self._world.now_ms
        outgoing = self._network.outgoing_links(leader.name)
        incoming = self._network.incoming_links(leader.name)
        # This is a little less than the time after which a leader without replies steps down.
        for_ms = random.uniform(0.6, 1) * (timing.election_timeout_min_ms - timing.heartbeat_ms)
        cut_at_ms = random.uniform(0, 0.5) * timing.heartbeat_ms
        self._network.clog_links(incoming, now_ms + for_ms)
        self._cut_silently(cut_at_ms, outgoing)
        self._injector.call_later(
            cut_at_ms + 1, partial(self._notify_leader_lost, leader, [other for _, other in outgoing])
        )
        self._cut_silently(for_ms + 1, incoming)

    def _isolate_and_notify_followers(self, leader: SimServer) -> None:
        """Disconnects the leader so that all followers notice it.

        Sometimes their disks are slow, so that the next leader is elected long before its first commit.
        """
        if self._injector.random.random() < 0.5:
            sync_ms = self._injector.random.uniform(0.05, 0.3) * self._plan.timing.election_timeout_min_ms
            for server in self._injector.other_servers(leader):
                self._injector.slow_down_disk(server, sync_ms)
        self._cut_silently(0.0, self._list_bidirectional_links(leader))
        for other in self._injector.other_servers(leader):
            self._network.disconnect(leader.name, other.name, [other.name])

    def _restart_followers_during_lease(self, leader: SimServer) -> None:
        """Disconnects some followers until their lease grants expire.

        They notice the loss of the leader when the other followers restart.
        """
        random = self._injector.random
        others = self._injector.other_servers(leader)
        cut_off = random.sample(others, random.randint(1, max(1, (len(others) - 1) // 2)))
        at_ms = random.uniform(1.1, 1.4) * self._plan.timing.lease_ms
        links = self._list_bidirectional_links(leader)
        names = [server.name for server in cut_off]
        self._cut_silently(0.0, [link for link in links if link[0] in names or link[1] in names], at_ms)
        self._cut_silently(at_ms, links)
        self._injector.call_later(
            at_ms, partial(self._kill_and_restart, [each for each in others if each not in cut_off])
        )
        self._injector.call_later(at_ms, partial(self._notify_leader_lost, leader, names))

    def _kill_and_restart(self, servers: Iterable[SimServer]) -> None:
        for server in servers:
            if server.is_up:
                server.kill()
                self._injector.restart(server)

    def _delay_leadership_transfer(self, leader: SimServer) -> None:
        """Makes the target learn of a transfer late, when the leader may have chosen another target."""
        timing = self._plan.timing
        random = self._injector.random
        target = random.choice(self._injector.other_servers(leader)).name
        for_ms = random.uniform(0.1, 1.5) * timing.election_timeout_min_ms
        self._network.clog_links([(leader.name, target)], self._world.now_ms + for_ms)
        self._injector.request_transfer(leader, target)
        if random.random() < 0.5:
            self._injector.call_later(
                random.uniform(0, for_ms), partial(self._injector.request_transfer, leader, leader.name)
            )
        self._cut_silently(random.uniform(0.9, 1) * for_ms, self._network.incoming_links(leader.name))

    def _list_bidirectional_links(self, server: SimServer) -> list[Link]:
        return self._network.outgoing_links(server.name) + self._network.incoming_links(server.name)

    def _notify_leader_lost(self, leader: SimServer, others: Iterable[NodeId]) -> None:
        """Notifies ``others`` that the leader is unreachable. Their own messages may still arrive."""
        for other in others:
            self._network.on_peer_lost(other, leader.name)

    def _cut_silently(self, delay_ms: float, links: list[Link], for_ms: float | None = None) -> None:
        """Cuts ``links`` without notice, by default for long enough to elect another leader."""
        timing = self._plan.timing
        if for_ms is None:
            for_ms = (
                timing.lease_ms + self._injector.random.uniform(0.5, 1.5) * timing.election_timeout_max_ms
            )

        def cut() -> None:
            self._world.record_step("", f"cut {format_links(links)}")
            self._injector.call_later(
                for_ms, partial(self._injector.heal_links, self._network.cut_links(links))
            )

        self._injector.call_later(delay_ms, cut)

    def divergent_logs(self) -> None:
        if self._current_fork is not None:
            raise FaultNotApplicable
        first = self._injector.pick_from(self._injector.current_leaders())
        hub = self._injector.random.choice(self._injector.other_servers(first))
        fork = self._current_fork = _LogFork(first, hub)
        self._connect_only(fork, (link for link in self._network.links if first.name not in link))
        for number in range(1, FORK_ENTRIES + 1):
            # Compacting revision 1 appends an entry that changes nothing.
            write = partial(first.compact, 1, self._plan.timeout_ms)
            self._injector.call_later(number * self._plan.network.mean_delay_ms, write)
        for_ms = self._injector.random.uniform(6, 12) * self._plan.timing.election_timeout_max_ms
        self._injector.call_later(for_ms, partial(self._end_fork, fork))

    def _on_election_during_fork(self, name: NodeId) -> None:
        fork = self._current_fork
        if fork is None or self._injector.stopped:
            return
        if name == fork.hub.name:
            # When the hub's first write completes, only the fork's two leaders have acknowledged its entries.
            self._injector.call_later(4 * fork.hub.fsync_delay_ms, partial(self._end_fork, fork))
        elif fork.second_leader is None:
            fork.second_leader = self._injector.servers_by_name[name]
            self._connect_only(fork, ())
            self._injector.call_later(
                3 * self._plan.fsync_ms, partial(self._connect_hub, fork, fork.second_leader)
            )

    def _connect_hub(self, fork: _LogFork, second: SimServer) -> None:
        if fork is not self._current_fork:
            return
        second.kill()
        self._injector.restart(second)
        fork.hub.fsync_delay_ms = (
            self._injector.random.uniform(0.1, 0.3) * self._plan.timing.election_timeout_min_ms
        )

        # The second leader's disk is slow, too, so that its promise arrives second.
        second.fsync_delay_ms = fork.hub.fsync_delay_ms / 4
        pairs = [(fork.hub.name, other.name) for other in (fork.first_leader, second)]
        self._connect_only(fork, [*pairs, *((other, hub) for hub, other in pairs)])

    def _connect_only(self, fork: _LogFork, links: Iterable[Link]) -> None:
        """Cuts all links except ``links``, and heals the links that the fork had cut before."""
        before = fork.cut_links
        kept = {*links}
        fork.cut_links = tuple(
            self._network.cut_links(link for link in self._network.links if link not in kept)
        )
        self._network.heal_links(before)
        self._world.trace(f"fork: left are {format_links(sorted(kept))}")

    def _end_fork(self, fork: _LogFork) -> None:
        if fork is self._current_fork:
            self._current_fork = None
            self._connect_only(fork, self._network.links)
            for server in self._injector.servers:
                server.fsync_delay_ms = 0.0
