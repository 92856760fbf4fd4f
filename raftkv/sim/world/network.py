"""The simulated network between peers, with message loss, duplication, delay, reordering and partitions.

A *link* is one direction between two nodes, and a *frame* is a batch of messages sent over it together. An
ordered link delivers whole frames in order, like TCP, while an unordered link delivers each message
separately. A full link drops frames. A *cut* link drops everything, and a *clogged* link delays everything.
Cuts can overlap: a link works again only when all of its cuts are healed.

If a link's bandwidth is limited, large (*bulk*) messages use a separate connection, as in
``transport/link.py``. Each of the two connections preserves order. A third connection carries copies of
heartbeats (``transport/heartbeat_copies.py``). It is only simulated while the bandwidth is limited or a
connection is *stalled*, because a copy otherwise arrives with its original, like any duplicate.

``world.probes`` counts rare events, to show which situations a run has covered.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRejection,
    Envelope,
    PreVoteReply,
    Promise,
    Propose,
    RequestVoteReply,
    TimeoutNow,
)
from raftkv.consensus.types import NodeId
from raftkv.sim.world.plan import NetworkPlan
from raftkv.sim.world.trace import format_envelope, to_story_event
from raftkv.sim.world.world import SimWorld
from raftkv.transport.heartbeat_copies import HEARTBEAT_MESSAGES, HeartbeatCopier
from raftkv.transport.wire.codec import decode_envelopes, encode_envelopes

# Stream chunks (see ``send_stream_chunk``) are lost at the frame loss rate divided by this number.
STREAM_LOSS_DIVISOR = 10
# The fraction of frames that make a round trip through the real codec.
CODEC_ROUND_TRIP_PROBABILITY = 0.02
# The fraction of duplicates on an unordered link that arrive very late.
_VERY_LATE_PROBABILITY = 0.1
# The maximum time that a node takes to notice a broken connection.
_MAX_DISCONNECT_DETECTION_MS = 10

# The size of a message without its payload. Unrealistically small, because simulated bandwidths are too.
MESSAGE_OVERHEAD_BYTES = 5

Link = tuple[NodeId, NodeId]
"""One direction between two nodes: (sender, receiver)."""


@dataclass(slots=True)
class LinkState:
    """The active faults and in-flight traffic of one link."""

    # The number of active cuts. The link works only while this is 0.
    cut_count: int = 0

    # Incremented on every disconnect. Frames that were sent over an earlier connection are dropped.
    connection_number: int = 0

    frames_in_flight: int = 0
    clogged_until_ms: float = 0.0
    last_arrival_at_ms: float = 0.0

    # The bandwidth of the main and of the bulk connection, or 0 for unlimited.
    bytes_per_ms: float = 0.0

    # When each connection finishes sending its backlog, keyed by ``Envelope.bulk``.
    busy_until_ms: dict[bool, float] = field(default_factory=dict)

    # Until when frames arrive that were sent under an earlier bandwidth limit, and keep its delay.
    slow_until_ms: float = 0.0

    # Until when nothing arrives on the main and bulk connections, and on the heartbeat connection.
    entries_stalled_until_ms: float = 0.0
    copies_stalled_until_ms: float = 0.0

    heartbeat_copier: HeartbeatCopier = field(default_factory=HeartbeatCopier)


def estimate_wire_bytes(envelope: Envelope) -> int:
    """Return the approximate size of ``envelope`` on the wire."""
    match envelope.message:
        case AppendEntries(entries=entries) | Promise(entries=entries):
            return MESSAGE_OVERHEAD_BYTES + sum([len(entry.data) for entry in entries])
        case Propose(batches=batches):
            return MESSAGE_OVERHEAD_BYTES + sum(map(len, batches))
        case _:
            return MESSAGE_OVERHEAD_BYTES


@dataclass(slots=True)
class SimNetwork:
    """The links between all nodes of one cluster."""

    world: SimWorld
    plan: NetworkPlan
    nodes: Sequence[NodeId]
    deliver: Callable[[NodeId, Sequence[Envelope]], None]
    on_peer_lost: Callable[[NodeId, NodeId], None]
    """Called with the node that detects a disconnect, and the peer that it lost."""
    # Whether sent messages are added to the trace, and counted in the probes and ``append_rejections``.
    is_traced: bool = True

    # Disables random frame loss and duplication.
    is_reliable: bool = False

    # The number of ``AppendEntries`` rejections sent by each follower.
    append_rejections: Counter[NodeId] = field(default_factory=Counter)

    # Whether any link has a bandwidth limit.
    _is_bandwidth_limited: bool = False
    links: dict[Link, LinkState] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.links = {
            (sender, receiver): LinkState()
            for sender in self.nodes
            for receiver in self.nodes
            if sender != receiver
        }

    def send(self, envelopes: Sequence[Envelope]) -> None:
        """Send one node's messages: one frame per receiver and connection, or per message if unordered."""
        frames: dict[tuple[NodeId, bool], list[Envelope]] = {}
        for envelope in envelopes:
            if self.is_traced:
                self._trace_message(envelope)
            is_bulk = self._is_bandwidth_limited and envelope.bulk
            frames.setdefault((envelope.receiver, is_bulk), []).append(envelope)
        for (receiver, is_bulk), frame in frames.items():
            link = frame[0].sender, receiver
            if self.world.random.random() < CODEC_ROUND_TRIP_PROBABILITY:
                frame[:] = self._round_trip_through_codec(frame)
            if self.plan.keeps_order:
                self._send_frame(link, frame, is_bulk)
            else:
                for envelope in frame:
                    self._send_frame(link, [envelope], is_bulk)
            self._send_heartbeat_copies(link, frame)

    def _send_heartbeat_copies(self, link: Link, frame: list[Envelope]) -> None:
        state = self.links[link]
        now_ms = self.world.now_ms
        is_stalled = now_ms < max(state.entries_stalled_until_ms, state.copies_stalled_until_ms)
        if not is_stalled and not state.bytes_per_ms:
            return
        if copies := state.heartbeat_copier.select(frame, now_ms):
            self.world.probes["heartbeat copied"] += 1
            _, receiver = link
            stall_ms = max(0.0, state.copies_stalled_until_ms - now_ms)
            self.send_stream_chunk(
                link, state.connection_number, stall_ms, partial(self.deliver, receiver, copies)
            )

    def _round_trip_through_codec(self, frame: list[Envelope]) -> list[Envelope]:
        self.world.probes["frame encoded"] += 1
        decoded = decode_envelopes(encode_envelopes(frame))
        if decoded != frame:
            raise AssertionError(f"{frame} is decoded as {decoded}")
        return decoded

    def _send_frame(self, link: Link, frame: list[Envelope], is_bulk: bool) -> None:
        """Drop, transmit or duplicate a frame, depending on the link's state and the plan."""
        state = self.links[link]
        random = self.world.random
        world = self.world
        if state.cut_count:
            world.probes["frame dropped by partition"] += 1
            return
        # A reliable link with limited bandwidth queues any number of frames instead of dropping them.
        has_unbounded_queue = self.is_reliable and state.bytes_per_ms != 0
        if state.frames_in_flight >= self.plan.max_frames_in_flight and not has_unbounded_queue:
            world.probes["link full"] += 1
            return
        if not self.is_reliable and random.random() < self.plan.loss_rate:
            world.probes["frame lost"] += 1
            world.trace(f"lost {link[0]} → {link[1]}")
            return
        self._schedule_delivery(link, frame, is_bulk)
        if not self.is_reliable and random.random() < self.plan.duplication_rate:
            world.probes["frame duplicated"] += 1
            # Some duplicates arrive much later, after elections and restarts.
            very_late = not self.plan.keeps_order and random.random() < _VERY_LATE_PROBABILITY
            extra_delay_ms = random.expovariate(1 / self.plan.late_duplicate_delay_ms) if very_late else 0.0
            self._schedule_delivery(link, frame, is_bulk, extra_delay_ms)

    def _schedule_delivery(
        self, link: Link, frame: list[Envelope], is_bulk: bool, extra_delay_ms: float = 0.0
    ) -> None:
        """Compute a frame's arrival time, and schedule its delivery."""
        state = self.links[link]
        world = self.world
        plan = self.plan
        delay_ms = plan.min_delay_ms + world.random.expovariate(1 / plan.mean_delay_ms) + extra_delay_ms
        held_until_ms = max(state.clogged_until_ms, state.entries_stalled_until_ms)
        arrival_at_ms = max(world.now_ms + delay_ms, held_until_ms)
        if state.bytes_per_ms:
            # With limited bandwidth, the time to send the backlog replaces the random delay.
            transmit_ms = sum(map(estimate_wire_bytes, frame)) / state.bytes_per_ms
            sent_at_ms = max(world.now_ms, state.busy_until_ms.get(is_bulk, 0.0)) + transmit_ms
            state.busy_until_ms[is_bulk] = sent_at_ms
            arrival_at_ms = max(sent_at_ms + plan.min_delay_ms, held_until_ms)
        elif plan.keeps_order:
            arrival_at_ms = max(arrival_at_ms, state.last_arrival_at_ms)
        elif arrival_at_ms < state.last_arrival_at_ms:
            world.probes["frame overtaken"] += 1
        state.last_arrival_at_ms = max(state.last_arrival_at_ms, arrival_at_ms)
        state.frames_in_flight += 1
        world.call_at(arrival_at_ms, partial(self._deliver_frame, link, state.connection_number, frame))

    def _deliver_frame(self, link: Link, connection_number: int, frame: list[Envelope]) -> None:
        state = self.links[link]
        state.frames_in_flight -= 1
        if state.connection_number == connection_number and not state.cut_count:
            _, receiver = link
            self.deliver(receiver, frame)

    def send_stream_chunk(
        self, link: Link, connection_number: int, extra_delay_ms: float, on_arrival: Callable[[], None]
    ) -> None:
        """Send data that travels outside the link's frames, such as a snapshot chunk or a status report.

        ``on_arrival`` is called unless the chunk is lost, or a disconnect has changed the link's
        ``connection_number``. The sender isn't notified of a loss.
        """
        state = self.links[link]
        world = self.world
        plan = self.plan
        is_lost = not self.is_reliable and world.random.random() < plan.loss_rate / STREAM_LOSS_DIVISOR
        if is_lost or state.cut_count:
            return
        delay_ms = plan.min_delay_ms + world.random.expovariate(1 / plan.mean_delay_ms) + extra_delay_ms

        def arrive() -> None:
            if state.connection_number == connection_number and not state.cut_count:
                on_arrival()

        world.call_at(max(world.now_ms + delay_ms, state.clogged_until_ms), arrive)

    def _trace_message(self, envelope: Envelope) -> None:
        self.world.trace(format_envelope(envelope))

        # Fast path: most messages are periodic, and these are left out of the probes and the timeline.
        if isinstance(envelope.message, HEARTBEAT_MESSAGES):
            return
        if self.world.is_story_detailed:
            self.world.append_to_timeline(to_story_event(envelope, self.world.now_ms))
        match envelope.message:
            case PreVoteReply(granted=False):
                self.world.probes["PreVote refused"] += 1
            case RequestVoteReply(granted=False):
                self.world.probes["vote refused"] += 1
            case Promise(entries=[_, *_]):
                self.world.probes["log promised"] += 1
            case AppendEntriesRejection():
                self.world.probes["append refused"] += 1
                self.append_rejections[envelope.sender] += 1
            case TimeoutNow():
                self.world.probes["TimeoutNow sent"] += 1
            case Propose():
                self.world.probes["batch proposed to a follower"] += 1

    def is_disturbed(self, link: Link) -> bool:
        """Return whether ``link`` loses or delays frames for another reason than its current bandwidth."""
        state = self.links[link]
        now_ms = self.world.now_ms
        is_full = state.frames_in_flight >= self.plan.max_frames_in_flight
        has_random_faults = self.plan.loss_rate > 0 or self.plan.duplication_rate > 0
        delayed_until_ms = max(state.clogged_until_ms, state.entries_stalled_until_ms, state.slow_until_ms)
        return (
            state.cut_count > 0
            or (not self.is_reliable and (has_random_faults or is_full))
            or now_ms < delayed_until_ms
        )

    def node_links(self, node: NodeId) -> list[Link]:
        return [link for link in self.links if node in link]

    def outgoing_links(self, node: NodeId) -> list[Link]:
        return [(sender, receiver) for sender, receiver in self.links if sender == node]

    def incoming_links(self, node: NodeId) -> list[Link]:
        return [(sender, receiver) for sender, receiver in self.links if receiver == node]

    def cut_links(self, links: Iterable[Link]) -> list[Link]:
        """Cut ``links`` without notifying the nodes, and return them for ``heal_links``."""
        cut = list(links)
        for link in cut:
            self.links[link].cut_count += 1
        return cut

    def heal_links(self, links: Iterable[Link]) -> None:
        for link in links:
            self.links[link].cut_count -= 1

    def heal_all(self) -> None:
        for state in self.links.values():
            state.cut_count = 0
            state.clogged_until_ms = 0.0
            state.entries_stalled_until_ms = 0.0
            state.copies_stalled_until_ms = 0.0
        self.limit_bandwidth(self.links, 0.0)

    def limit_bandwidth(self, links: Iterable[Link], bytes_per_ms: float) -> None:
        """Limit the bandwidth of each connection of ``links``. 0 means unlimited."""
        for link in links:
            state = self.links[link]
            if state.bytes_per_ms not in (0.0, bytes_per_ms):
                state.slow_until_ms = state.last_arrival_at_ms
            state.bytes_per_ms = bytes_per_ms
        self._is_bandwidth_limited = any(state.bytes_per_ms for state in self.links.values())

    def clog_links(self, links: Iterable[Link], until_ms: float) -> None:
        """Delay the arrival of everything sent on ``links`` until at least ``until_ms``."""
        for link in links:
            self.links[link].clogged_until_ms = until_ms

    def stall_entries(self, links: Iterable[Link], until_ms: float) -> None:
        """Clog only the main and bulk connections of ``links``, as TCP does while it resends entries."""
        for link in links:
            self.links[link].entries_stalled_until_ms = until_ms

    def stall_heartbeat_copies(self, links: Iterable[Link], until_ms: float) -> None:
        """Clog only the heartbeat connections of ``links``."""
        for link in links:
            self.links[link].copies_stalled_until_ms = until_ms

    def disconnect(self, node_a: NodeId, node_b: NodeId, notified: Iterable[NodeId]) -> None:
        """Break the connections between two nodes. The ``notified`` nodes detect it after a short delay."""
        for link in ((node_a, node_b), (node_b, node_a)):
            self.links[link].connection_number += 1
            self.links[link].last_arrival_at_ms = 0.0
            self.links[link].busy_until_ms.clear()
        for node in notified:
            lost_peer = node_b if node == node_a else node_a
            delay_ms = self.world.random.uniform(0, _MAX_DISCONNECT_DETECTION_MS)
            self.world.call_later(delay_ms, partial(self.on_peer_lost, node, lost_peer))
