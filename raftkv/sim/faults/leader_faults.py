"""Faults that hit a leader at the worst possible time, such as just after an election or a commit.

Each ``inject_NAME`` method starts the fault "NAME".
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random

from raftkv.consensus.types import NodeId
from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable, format_links
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.network import Link

POLL_INTERVAL_MS = 2.0

# Added to a delay, to order an event just after another one.
_JUST_AFTER_MS = 1
# The maximum number of entries that the "divergent_logs" fault makes the first leader append.
MAX_FORK_ENTRIES = 12

# How many times the "reelect_leader" fault requests the transfer back to the old leader.
_TRANSFER_BACK_ATTEMPTS = 5


@dataclass(slots=True)
class _LogForkState:
    """The state of an ongoing "divergent_logs" fault."""

    # Keeps appending entries while it is partitioned.
    first_leader: SimServer

    # The node that is connected to both leaders, and adopts both logs.
    bridge: SimServer

    # None until it is elected. Killed once it has written its first entry.
    second_leader: SimServer | None = None
    cut_links: tuple[Link, ...] = ()


class LeaderFaults:
    """Faults that crash or partition leaders, often triggered by an election or a commit.

    A *link* is a (sender, receiver) pair. A *cut* link drops messages, and a *clogged* link delays them.
    """

    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network
        self._fail_on_progress_until_ms = float("-inf")
        self._current_fork: _LogForkState | None = None

    def inject_leader_churn(self) -> None:
        """Make leaders fail soon after their election and then return, as in figure 8 of the Raft paper."""
        until_ms = self._world.now_ms + self._injector.random.uniform(1, 4) * self._plan.outage_ms
        mean_interval_ms = self._injector.random.choice((2.0, 10.0, 60.0))
        self._fail_leaders_repeatedly(until_ms, mean_interval_ms, self._injector.random)

    def _fail_leaders_repeatedly(self, until_ms: float, mean_interval_ms: float, random: Random) -> None:
        """Crash or disconnect all current leaders, and repeat at random intervals until ``until_ms``."""
        if self._world.now_ms > until_ms:
            return
        for server in self._injector.current_leaders():
            crash_or_partition = random.choice(
                (self._injector.cut_power, self._injector.partition_temporarily)
            )
            crash_or_partition(server)
        delay_ms = random.expovariate(1 / mean_interval_ms)
        self._injector.call_later(
            delay_ms, partial(self._fail_leaders_repeatedly, until_ms, mean_interval_ms, random)
        )

    def inject_fail_on_progress(self) -> None:
        """For a while, make nodes fail before their peers learn of their election or commit.

        Together with the "leader_churn" fault, this covers figure 8 of the Raft paper.
        """
        duration_ms = self._injector.random.uniform(0.2, 2) * self._plan.outage_ms
        self._fail_on_progress_until_ms = self._world.now_ms + duration_ms

    def on_election(self, name: NodeId) -> None:
        """Advance any log fork, and possibly disconnect the new leader before it replicates an entry."""
        self._advance_log_fork(name)
        if self._injector.random.random() < 0.5:
            self._maybe_fail_after_election_or_commit(name, self._cut_outgoing_or_all_links)

    def on_commit(self, name: NodeId) -> None:
        """Possibly make ``name`` fail. Called when it is the first node to commit an entry."""
        self._maybe_fail_after_election_or_commit(
            name, self._injector.random.choice((self._injector.cut_power, self._cut_outgoing_or_all_links))
        )

    def _maybe_fail_after_election_or_commit(
        self, name: NodeId, disrupt: Callable[[SimServer], object]
    ) -> None:
        if self._world.now_ms < self._fail_on_progress_until_ms:
            self._injector.disrupt_after_current_event(
                self._injector.servers_by_name[name],
                counter_name="fault after an election or commit",
                disrupt=disrupt,
            )

    def _cut_outgoing_or_all_links(self, server: SimServer) -> None:
        """Cut the server's outgoing links, or all of its links. Messages in flight are lost too."""
        get_links = self._injector.random.choice((self._network.outgoing_links, self._network.node_links))
        self._injector.cut_links_temporarily(get_links(server.name))

    def inject_reelect_leader(self) -> None:
        """Partition a leader until another node is elected, and then transfer leadership back to it.

        The time that the leader spent partitioned must not count as cluster time.
        """
        leader = self._injector.pick_leader_for_failover()
        cut_links = self._network.cut_links(self._list_outgoing_and_incoming_links(leader))
        self._world.trace(f"{leader.name} is partitioned until another node leads")
        until_ms = self._world.now_ms + 4 * self._plan.timing.election_timeout_max_ms
        self._return_leadership_after_election(leader, cut_links, until_ms)

    def _return_leadership_after_election(
        self, old_leader: SimServer, cut_links: list[Link], until_ms: float
    ) -> None:
        """Poll for a new leader until ``until_ms``, then heal the links and request a transfer back."""
        successors = [server for server in self._injector.current_leaders() if server is not old_leader]
        if not successors and self._world.now_ms < until_ms:
            self._injector.call_later(
                POLL_INTERVAL_MS,
                partial(self._return_leadership_after_election, old_leader, cut_links, until_ms),
            )
            return
        self._injector.heal_links(cut_links)
        for attempt in range(1, _TRANSFER_BACK_ATTEMPTS + 1):
            for server in successors:
                self._injector.call_later(
                    attempt * POLL_INTERVAL_MS,
                    partial(self._injector.request_leadership_transfer, server, old_leader.name),
                )

    def inject_stale_leader(self) -> None:
        """Make a leader notice as late as possible that it has been deposed. Reads through it must fail.

        This tests leader leases and cluster time, which both depend on when the leader notices.
        """
        leader = self._injector.pick_leader_for_failover()
        variants: list[Callable[[SimServer], None]] = [
            self._delay_follower_replies,
            self._isolate_and_notify_followers,
        ]
        if self._plan.timing.lease_ms:
            variants += [self._restart_followers_during_lease, self._delay_leadership_transfer]
        variant = self._injector.random.choice(variants)
        # The trace shows the variant's method name, such as "n1 becomes stale: delay follower replies".
        self._world.trace(f"{leader.name} becomes stale:{variant.__name__.replace('_', ' ')}")
        variant(leader)

    def _delay_follower_replies(self, leader: SimServer) -> None:
        """Make the leader receive old replies when its followers already consider it lost.

        1. The followers' replies are held back.
        2. The leader's outgoing links are cut, and the followers are notified.
        3. The old replies reach the leader, and then its incoming links are cut too.
        """
        timing = self._plan.timing
        random = self._injector.random
        now_ms = self._world.now_ms
        outgoing = self._network.outgoing_links(leader.name)
        incoming = self._network.incoming_links(leader.name)
        # Slightly less than the time after which a leader that receives no replies steps down.
        reply_delay_ms = random.uniform(0.6, 1) * (timing.election_timeout_min_ms - timing.heartbeat_ms)
        cut_delay_ms = random.uniform(0, 0.5) * timing.heartbeat_ms
        self._network.clog_links(incoming, now_ms + reply_delay_ms)
        self._schedule_silent_link_cut(cut_delay_ms, outgoing)
        followers = [follower for _, follower in outgoing]
        self._injector.call_later(
            cut_delay_ms + _JUST_AFTER_MS, partial(self._notify_leader_lost, leader, followers)
        )
        self._schedule_silent_link_cut(reply_delay_ms + _JUST_AFTER_MS, incoming)

    def _isolate_and_notify_followers(self, leader: SimServer) -> None:
        """Partition the leader, and notify all followers of the broken connection.

        Sometimes also slow down their disks, so that the next leader is elected long before its first commit.
        """
        if self._injector.random.random() < 0.5:
            fsync_delay_ms = (
                self._injector.random.uniform(0.05, 0.3) * self._plan.timing.election_timeout_min_ms
            )
            for server in self._injector.other_servers(leader):
                self._injector.slow_down_disk(server, fsync_delay_ms)
        self._schedule_silent_link_cut(delay_ms=0.0, links=self._list_outgoing_and_incoming_links(leader))
        for other in self._injector.other_servers(leader):
            self._network.disconnect(leader.name, other.name, notified=[other.name])

    def _restart_followers_during_lease(self, leader: SimServer) -> None:
        """Test that restarted followers still honor their vote leases, and elect no other leader.

        1. Some followers are partitioned from the leader until their vote leases expire. The leader lease now
           depends on the remaining followers.
        2. The leader is partitioned completely, and the remaining followers are restarted.
        3. The followers of step 1 are notified that the leader is lost, so that they start an election.
        """
        random = self._injector.random
        others = self._injector.other_servers(leader)
        # Leave the leader a majority if possible, so that it can keep renewing its lease.
        max_partitioned = max(1, (len(others) - 1) // 2)
        partitioned = random.sample(others, random.randint(1, max_partitioned))
        # Long enough for the vote leases of the partitioned followers to expire.
        delay_ms = random.uniform(1.1, 1.4) * self._plan.timing.lease_ms
        links = self._list_outgoing_and_incoming_links(leader)
        partitioned_names = [server.name for server in partitioned]
        partitioned_links = [
            (sender, receiver)
            for sender, receiver in links
            if sender in partitioned_names or receiver in partitioned_names
        ]
        self._schedule_silent_link_cut(delay_ms=0.0, links=partitioned_links, duration_ms=delay_ms)
        self._schedule_silent_link_cut(delay_ms, links)
        to_restart = [server for server in others if server not in partitioned]
        self._injector.call_later(delay_ms, partial(self._kill_and_restart, to_restart))
        self._injector.call_later(delay_ms, partial(self._notify_leader_lost, leader, partitioned_names))

    def _kill_and_restart(self, servers: Iterable[SimServer]) -> None:
        for server in servers:
            if server.is_up:
                server.kill()
                self._injector.restart_if_down(server)

    def _delay_leadership_transfer(self, leader: SimServer) -> None:
        """Delay the messages to a transfer's target until the leader may have chosen another target."""
        timing = self._plan.timing
        random = self._injector.random
        target = random.choice(self._injector.other_servers(leader)).name
        delay_ms = random.uniform(0.1, 1.5) * timing.election_timeout_min_ms
        self._network.clog_links([(leader.name, target)], self._world.now_ms + delay_ms)
        self._injector.request_leadership_transfer(leader, target)
        if random.random() < 0.5:
            # Meanwhile, request a competing transfer whose target is the leader itself.
            self._injector.call_later(
                random.uniform(0, delay_ms),
                partial(self._injector.request_leadership_transfer, leader, leader.name),
            )
        self._schedule_silent_link_cut(
            random.uniform(0.9, 1) * delay_ms, self._network.incoming_links(leader.name)
        )

    def _list_outgoing_and_incoming_links(self, server: SimServer) -> list[Link]:
        return self._network.outgoing_links(server.name) + self._network.incoming_links(server.name)

    def _notify_leader_lost(self, leader: SimServer, others: Iterable[NodeId]) -> None:
        """Notify ``others`` that the leader is unreachable. Their messages may still reach the leader."""
        for other in others:
            self._network.on_peer_lost(other, leader.name)

    def _schedule_silent_link_cut(
        self, delay_ms: float, links: list[Link], duration_ms: float | None = None
    ) -> None:
        """Cut ``links`` after ``delay_ms``, without notifying any node.

        The default duration is long enough to elect another leader.
        """
        timing = self._plan.timing
        if duration_ms is None:
            duration_ms = (
                timing.lease_ms + self._injector.random.uniform(0.5, 1.5) * timing.election_timeout_max_ms
            )

        def cut() -> None:
            self._world.record_timeline_event(name="", action=f"cut {format_links(links)}")
            cut_links = self._network.cut_links(links)
            self._injector.call_later(duration_ms, partial(self._injector.heal_links, cut_links))

        self._injector.call_later(delay_ms, cut)

    def inject_divergent_logs(self) -> None:
        """Fork the log, to test Paxos elections, in which a candidate adopts entries from its voters.

        1. The first leader is partitioned, and appends entries that no other node has.
        2. A second leader is elected, and is isolated with its first entry.
        3. A bridge node gets a slow disk, and is connected to only these two leaders.
        4. The bridge adopts both logs in turn, and becomes leader while it is still writing the first.

        This method performs step 1, and ``_advance_log_fork`` continues after each election.
        """
        if self._current_fork is not None:
            raise FaultNotApplicable
        leader = self._injector.pick_server_from(self._injector.current_leaders())
        bridge = self._injector.random.choice(self._injector.other_servers(leader))
        fork = self._current_fork = _LogForkState(leader, bridge)
        self._cut_all_links_except(fork, (link for link in self._network.links if leader.name not in link))
        for number in range(1, MAX_FORK_ENTRIES + 1):
            # Compacting revision 1 appends an entry that changes no keys.
            append_noop = partial(leader.compact, 1, self._plan.request_timeout_ms)
            self._injector.call_later(number * self._plan.network.mean_delay_ms, append_noop)
        # Allow time for several elections, and then give up if the bridge hasn't won.
        duration_ms = self._injector.random.uniform(6, 12) * self._plan.timing.election_timeout_max_ms
        self._injector.call_later(duration_ms, partial(self._end_log_fork, fork))

    def _advance_log_fork(self, new_leader_name: NodeId) -> None:
        """Isolate the fork's second leader when it is elected, or schedule the end if the bridge wins."""
        fork = self._current_fork
        if fork is None or self._injector.is_stopped:
            return
        if new_leader_name == fork.bridge.name:
            # Keep the partition for a few of the bridge's slow fsyncs, so that only the fork's two leaders
            # have acknowledged its entries when its first write completes.
            self._injector.call_later(4 * fork.bridge.extra_fsync_delay_ms, partial(self._end_log_fork, fork))
        elif fork.second_leader is None:
            fork.second_leader = self._injector.servers_by_name[new_leader_name]
            self._cut_all_links_except(fork, links=())  # Isolate every node.
            # Give the second leader time to write its first entry.
            self._injector.call_later(
                3 * self._plan.fsync_ms,
                partial(self._set_up_bridge_between_leaders, fork, fork.second_leader),
            )

    def _set_up_bridge_between_leaders(self, fork: _LogForkState, second_leader: SimServer) -> None:
        """Restart the second leader, slow down the bridge's disk, and connect the bridge to both leaders."""
        if fork is not self._current_fork:
            return
        second_leader.kill()
        self._injector.restart_if_down(second_leader)
        fork.bridge.extra_fsync_delay_ms = (
            self._injector.random.uniform(0.1, 0.3) * self._plan.timing.election_timeout_min_ms
        )

        # Slow down the second leader's disk too, so that its Paxos promise arrives after the first leader's.
        second_leader.extra_fsync_delay_ms = fork.bridge.extra_fsync_delay_ms / 4
        from_bridge = [(fork.bridge.name, leader.name) for leader in (fork.first_leader, second_leader)]
        to_bridge = [(leader, bridge) for bridge, leader in from_bridge]
        self._cut_all_links_except(fork, from_bridge + to_bridge)

    def _cut_all_links_except(self, fork: _LogForkState, links: Iterable[Link]) -> None:
        """Cut all links except ``links``, replacing the fork's previous cuts."""
        previous_cuts = fork.cut_links
        connected = {*links}
        fork.cut_links = tuple(
            self._network.cut_links(link for link in self._network.links if link not in connected)
        )
        self._network.heal_links(previous_cuts)
        self._world.trace(f"fork: left are {format_links(sorted(connected))}")

    def _end_log_fork(self, fork: _LogForkState) -> None:
        if fork is self._current_fork:
            self._current_fork = None
            self._cut_all_links_except(fork, self._network.links)  # Heal all of the fork's cuts.
            for server in self._injector.servers:
                server.extra_fsync_delay_ms = 0.0
