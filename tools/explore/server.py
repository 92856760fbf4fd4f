"""One real ``ConsensusNode`` with a model of its disk and its driver, and the events that can happen to it.

Time would make the states endless, so there is none: all timeouts are zero, and the clock stands still. An
election or heartbeat timer can then fire at any step, which allows more orders of events than real ones do.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Literal, NamedTuple, assert_never

from raftkv.consensus import ConsensusNode, Envelope, Log
from raftkv.consensus.messages import (
    FollowerInfo,
    InstallSnapshot,
    Message,
    Notification,
    PreVote,
    PreVoteReply,
)
from raftkv.consensus.ready import ReadGrant
from raftkv.consensus.roles import Leader, Looking, PreCandidate
from raftkv.consensus.types import (
    Entry,
    Index,
    Membership,
    MembershipChange,
    NodeId,
    RaftLimits,
    RaftTiming,
    SnapshotMeta,
    StorageWrite,
    StorageWriteId,
    Term,
)
from raftkv.consensus.variants import ELECTIONS
from tools.explore.disk import Disk

EventKind = Literal[
    "receive",  # A message arrives. The argument is its ``Envelope``.
    "timeout",  # The election timeout expires. A leader steps down, as if it had lost its majority.
    "heartbeat",  # The leader's heartbeat timer fires.
    "clock",  # The argument's milliseconds pass, so that leases expire.
    "write",  # A client's write reaches the leader.
    "read",  # A client's linearizable read arrives. The argument is its id.
    "lease read",  # The same, for a read that may rely on the leader's lease.
    "transfer",  # The leader is asked to transfer leadership to the argument.
    "change",  # The leader is asked for the argument's membership change.
    "disconnect",  # The connection to the argument breaks.
    "snapshot",  # The node replaces its committed entries with a snapshot.
    "slow disk",  # From now on, each write waits for an event "fsync".
    "fsync",  # The oldest unfinished write becomes durable.
    "store",  # The node stores its commit index.
    "restart",  # The process crashes, loses its unfinished writes, and starts again.
    "corruption",  # The same, but the log loses entries. The argument is (intact entries, is the end known).
]


class Event(NamedTuple):
    kind: EventKind
    argument: Any = None


class Timeless(RaftTiming):
    """Timeouts of zero. Only a lease has a length, and lasts until an event "clock"."""

    def __init__(self, lease_ms: float = 0.0) -> None:
        super().__init__(
            heartbeat_ms=0.0,
            election_timeout_min_ms=0.0,
            # Only a removed member's notification uses this, because ``Server.uniform`` picks the minimum.
            election_timeout_max_ms=1.0,
            fast_election_step_ms=0.0,
            commit_notice_ms=0.0,
            lease_ms=lease_ms,
            disk_timeout_ms=inf,
        )

    def __post_init__(self) -> None:
        """Skip the validation, which rejects these values for a real node."""


@dataclass
class Output:
    """What the rest of the world sees of an event."""

    sent: list[Envelope] = field(default_factory=list)
    committed: list[Entry] = field(default_factory=list)
    read_grants: list[ReadGrant] = field(default_factory=list)
    installed_snapshot: SnapshotMeta | None = None


class UnfinishedWrite(NamedTuple):
    write: StorageWrite
    write_id: StorageWriteId
    snapshot_membership: Membership
    # The messages that wait for this write.
    held: list[Envelope]


@dataclass
class Server:
    """Drives a node as ``consensus/ready.py`` demands. Writes finish at once, unless the disk is slow."""

    name: NodeId
    disk: Disk
    algorithm: str
    timing: RaftTiming
    limits: RaftLimits = RaftLimits()
    skips_pre_votes: bool = False
    uniform: Callable[[float, float], float] = min
    now_ms: float = 0.0

    def __post_init__(self) -> None:
        self._start_process()

    def _start_process(self) -> None:
        self.node = ConsensusNode(
            self.name,
            self.disk.membership,
            uniform=self.uniform,
            now_ms=self.now_ms,
            hard_state=self.disk.hard_state,
            log=Log(self.disk.entries, self.disk.snapshot),
            timing=self.timing,
            limits=self.limits,
            election=ELECTIONS[self.algorithm],
            lost_log_end=self.disk.lost_log_end,
            stored_commit=self.disk.stored_commit,
        )
        self.is_disk_slow = False
        self.unfinished_writes: list[UnfinishedWrite] = []

    @property
    def is_leader(self) -> bool:
        return isinstance(self.node.role, Leader)

    @property
    def entries(self) -> tuple[Entry, ...]:
        """The log in memory, without the entries that a snapshot has replaced."""
        return self.node.log.slice(Index(self.node.log.boundary.index + 1))

    def list_events(self, peers: Sequence[NodeId], changes: Sequence[MembershipChange]) -> Iterator[Event]:
        """Yield all that can happen to this server alone. That leaves out "receive" and "clock"."""
        node = self.node
        yield from (Event("timeout"), Event("restart"), Event("read"), Event("lease read"))
        yield from (Event("disconnect", peer) for peer in peers if self.is_leader or peer == node.leader)
        for intact_count in range(len(self.disk.entries)):
            yield from (Event("corruption", (intact_count, is_end_known)) for is_end_known in (True, False))
        if not self.is_disk_slow:
            yield Event("slow disk")
        if self.unfinished_writes:
            yield Event("fsync")
        if node.commit_index > node.log.boundary.index:
            yield Event("snapshot")
        if node.durable_commit is not None:
            yield Event("store")
        if self.is_leader:
            yield from (Event("write"), Event("heartbeat"))
            yield from (Event("transfer", peer) for peer in peers)
            yield from (Event("change", change) for change in changes)

    def handle(self, event: Event) -> Output:
        """Pass ``event`` to the node, and do the I/O that it asks for."""
        output = Output()
        self._apply(event, output)
        self._end_turn(output)
        while self.unfinished_writes and not self.is_disk_slow:
            self._finish_write(output)
            self._end_turn(output)
        if self.skips_pre_votes:
            output.sent = [
                sent for sent in output.sent if not isinstance(sent.message, PreVote | Notification)
            ]
        return output

    def _apply(self, event: Event, output: Output) -> None:
        node = self.node
        match event.kind:
            case "receive":
                node.step(event.argument)
            case "timeout" if self.is_leader:
                node.step_down()
            case "timeout" | "heartbeat":
                node.tick(self.now_ms)
                if self.skips_pre_votes:
                    self._win_pre_vote()
            case "clock":
                self.now_ms += event.argument
                node.set_time(self.now_ms)
            case "write":
                node.propose([b"x"])
            case "read" | "lease read":
                node.request_read_index(event.argument, by_lease=event.kind == "lease read")
            case "transfer":
                node.transfer_leadership(event.argument)
            case "change":
                node.change_members(0, event.argument, force=True)
            case "disconnect":
                node.on_peer_lost(event.argument)
            case "snapshot":
                index = node.commit_index
                self.disk = self.disk.with_snapshot(
                    node.log.snapshot_meta_at(index), node.membership_at(index)
                )
                node.compact(index)
            case "slow disk":
                self.is_disk_slow = True
            case "fsync":
                self._finish_write(output)
            case "store":
                self.disk = self.disk._replace(stored_commit=node.durable_commit)
            case "restart":
                self._start_process()
            case "corruption":
                intact_count, is_end_known = event.argument
                self.disk = self.disk.with_corruption(intact_count, is_end_known=is_end_known)
                self._start_process()
            case _:
                assert_never(event.kind)

    def _win_pre_vote(self) -> None:
        """Pretend that all voters support this node's PreVote, or its vote in Zab's phase 0.

        Both only hold candidates back. So skipping them allows more elections, in fewer steps.
        """
        node = self.node
        role = node.role
        replies: list[Message]
        if isinstance(role, PreCandidate):
            replies = [PreVoteReply(Term(node.current_term + 1), granted=True)]
        elif isinstance(role, Looking):
            replies = [Notification(role.round, role.vote), FollowerInfo(role.round, node.current_term)]
        else:
            return
        term = node.current_term
        for voter in node.membership.all_voters:
            for reply in replies:
                node.step(Envelope(voter, self.name, term, reply))
        if isinstance(node.role, Looking):
            # This ends Zab's wait for a better vote.
            node.tick(self.now_ms)

    def _end_turn(self, output: Output) -> None:
        node = self.node
        ready = node.take_ready()
        output.sent += ready.messages
        output.committed += ready.committed
        output.read_grants += ready.read_grants
        output.installed_snapshot = ready.installed_snapshot or output.installed_snapshot
        if ready.write:
            snapshot_membership = node.membership_at(node.log.boundary.index)
            self.unfinished_writes.append(
                UnfinishedWrite(ready.write, ready.write_id, snapshot_membership, [])
            )
        if self.unfinished_writes:
            self.unfinished_writes[-1].held.extend(ready.messages_after_persist)
        else:
            output.sent += ready.messages_after_persist
        for peer in ready.snapshot_targets:
            snapshot = InstallSnapshot(self.disk.snapshot, self.disk.membership)
            output.sent.append(Envelope(self.name, peer, node.current_term, snapshot))
            node.on_snapshot_send_done(peer)

    def _finish_write(self, output: Output) -> None:
        finished = self.unfinished_writes.pop(0)
        self.disk = self.disk.with_write(finished.write, finished.snapshot_membership)
        output.sent += finished.held
        self.node.on_persisted(finished.write_id)
