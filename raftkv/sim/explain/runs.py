"""A cluster that a student drives, one action at a time. A *run* is its setup and its list of actions.

An action is a few words, joined by hyphens:

``next``
    The oldest pending message or disk write completes, or else time passes until a timer expires. Heartbeats
    that change nothing are skipped.
``skip``
    The oldest pending message arrives, if it is such a heartbeat. A lesson doesn't count this as a step.
``deliver-n1-n2-AppendEntries``, ``drop-n1-n2-AppendEntries``
    The oldest such message arrives, or is lost. With ``-2`` at the end, the second oldest does.
``disk-n1``, ``timer-n1``
    The node's oldest disk write completes, or its timer expires. Only its own clock advances.
``write-n1``
    A client sends the leader ``x=1``, then ``x=2``, and so on.
``kill-n1``, ``restart-n1``, ``cut-n1-n2``, ``heal-n1-n2``
    Faults, and their repair.
"""

import pickle
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import combinations
from typing import Literal, NamedTuple

from raftkv.consensus import ConsensusNode, Envelope, Ready
from raftkv.consensus.messages import Heartbeat, HeartbeatReply
from raftkv.consensus.roles import Leader
from raftkv.consensus.timer import ElectionTimer
from raftkv.consensus.types import Entry, NodeId, RaftLimits, RaftTiming
from raftkv.consensus.variants import ELECTIONS
from raftkv.sim.explain import explanations
from raftkv.sim.explain.explanations import Explanation, NodeView, Turn
from raftkv.sim.explain.lockstep import DiskWrite, LockstepCluster, get_handling_node

NEXT = "next"
SKIP = "skip"
MAX_ACTIONS = 1_000
NODE_COUNTS = (3, 5)

# If nothing changes for this long, nothing ever will.
_IDLE_MS = 2 * RaftTiming().election_timeout_max_ms
# With this many messages and disk writes pending, timers and clients have to wait.
_MAX_PENDING = 60
# A replay starts from a cached state that is fewer than this many actions away.
_CHECKPOINT_ACTIONS = 10


class RunError(ValueError):
    """A run's setup or one of its actions is invalid."""


class Setup(NamedTuple):
    algorithm: str
    node_count: int


@dataclass(slots=True)
class ClientWrite:
    """A client's write, and what the client has been told. It is "unknown" if ``node`` was killed first."""

    node: NodeId
    entry: Entry
    answer: Literal["waiting", "ok", "failed", "unknown"] = "waiting"


class Run:
    """A cluster whose leader is n1 at first. Use ``replay`` to create one."""

    def __init__(self, setup: Setup) -> None:
        # The paper's timer is the easier one to follow. With one entry per message, Figure 8 can be played.
        self.cluster = LockstepCluster(
            setup.node_count, ELECTIONS[setup.algorithm], ElectionTimer, RaftLimits(max_append_entries=1)
        )
        self._algorithm = setup.algorithm
        self.cluster.elect("n1")
        self.cluster.run(10)
        self.writes: list[ClientWrite] = []
        # What the last action did.
        self.explanation = explanations.cite_for_algorithm(explanations.explain_start(), setup.algorithm)
        self.delivered: Envelope | None = None
        # The events that the last ``next`` has run, named like the actions that cause them.
        self.events: list[str] = []

    def perform(self, action: str) -> None:
        """Raises ``RunError`` if the action isn't possible now, and ``InvariantViolation``."""
        self.delivered = None
        self.events = []
        if action == NEXT:
            explanation = self._run_until_change()
        elif action == SKIP and self.cluster.pending:
            explanation, has_changed = self._run_event()
            if has_changed:
                raise RunError("only a heartbeat that changes nothing can be skipped")
        elif (perform := self.list_actions().get(action)) is not None:
            explanation = perform()
        else:
            raise RunError("there is no such action, or it isn't possible at that point")
        if explanation is None:
            raise RunError("nothing more happens by itself at that point")
        self.explanation = explanations.cite_for_algorithm(explanation, self._algorithm)

    def list_actions(self) -> dict[str, Callable[[], Explanation]]:
        """Return the possible actions other than ``next`` and ``skip``."""
        cluster = self.cluster
        actions: dict[str, Callable[[], Explanation]] = {}
        for item, label in self.label_pending():
            if isinstance(item, Envelope):
                actions[f"deliver-{label}"] = partial(self._complete, item)
                actions[f"drop-{label}"] = partial(self._drop, item)
            elif label in cluster.nodes:
                actions[f"disk-{label}"] = partial(self._complete, item)
        for name in cluster.disks:
            node = cluster.nodes.get(name)
            if node is None:
                actions[f"restart-{name}"] = partial(self._restart, name)
                continue
            actions[f"kill-{name}"] = partial(self._kill, name)
            if len(cluster.pending) >= _MAX_PENDING:
                continue
            actions[f"timer-{name}"] = partial(self._expire_timer, name, for_all_clocks=False)
            if isinstance(node.role, Leader) and node.accepts_proposals:
                actions[f"write-{name}"] = partial(self._write, name)
        for one, other in combinations(cluster.disks, 2):
            if {one, other} in cluster.cut_links:
                actions[f"heal-{one}-{other}"] = partial(self._heal, one, other)
            else:
                actions[f"cut-{one}-{other}"] = partial(self._cut, one, other)
        return actions

    def label_pending(self) -> Iterator[tuple[Envelope | DiskWrite, str]]:
        """Yield the pending messages and disk writes, with the words by which an action names them."""
        counts = Counter[str]()
        for item in self.cluster.pending:
            label: str = get_handling_node(item)
            if isinstance(item, Envelope):
                label = f"{item.sender}-{label}-{type(item.message).__name__}"
            counts[label] += 1
            yield item, label if counts[label] == 1 else f"{label}-{counts[label]}"

    def _run_until_change(self) -> Explanation | None:
        """Run events until one does more than exchange heartbeats. Return None if the cluster is idle."""
        cluster = self.cluster
        waited_ms = 0.0
        while cluster.nodes and waited_ms < _IDLE_MS:
            if not cluster.pending:
                waited_ms += min(map(cluster.get_timer_ms, cluster.nodes))
            explanation, has_changed = self._run_event()
            if has_changed:
                return explanation
        return None

    def _run_event(self) -> tuple[Explanation, bool]:
        """Run the event that is due first. Also return whether it did more than exchange heartbeats."""
        cluster = self.cluster
        before = self._capture()
        if cluster.pending:
            item, label = next(self.label_pending())
            self.events.append(f"deliver-{label}" if isinstance(item, Envelope) else f"disk-{label}")
            explanation = self._complete(item)
        else:
            name = min(cluster.nodes, key=cluster.get_timer_ms)
            self.events.append(f"timer-{name}")
            explanation = self._expire_timer(name, for_all_clocks=True)
        return explanation, self._capture() != before

    def _capture(self) -> tuple[list[NodeView], list[Envelope | DiskWrite]]:
        views = list(map(NodeView.capture, self.cluster.nodes.values()))
        return views, [item for item in self.cluster.pending if not _is_heartbeat(item)]

    def _take_turn(self, name: NodeId, act: Callable[[], object]) -> Turn:
        node = self.cluster.get_node(name)
        before = NodeView.capture(node)
        round_before = explanations.get_round(node)
        act()
        ready = self.cluster.end_turn(node)
        answered = self._answer_clients(node, ready)
        return Turn(node, before, round_before, ready, self.cluster.read_clock_ms(name), answered)

    def _answer_clients(self, node: ConsensusNode, ready: Ready) -> bool:
        """Answer the writes whose indexes ``node`` has applied. Return whether one has succeeded."""
        has_succeeded = False
        for entry in ready.committed:
            for write in self.writes:
                if (write.node, write.entry.index, write.answer) == (node.node_id, entry.index, "waiting"):
                    write.answer = "ok" if entry == write.entry else "failed"
                    has_succeeded |= write.answer == "ok"
        return has_succeeded

    def _complete(self, item: Envelope | DiskWrite) -> Explanation:
        turn = self._take_turn(get_handling_node(item), partial(self.cluster.complete, item))
        if isinstance(item, DiskWrite):
            self.delivered = None
            return explanations.explain_disk_write(
                turn, item, are_messages_lost=not any(map(self.cluster.can_send, item.waiting_messages))
            )
        self.delivered = item
        return explanations.explain_message(turn, item)

    def _expire_timer(self, name: NodeId, *, for_all_clocks: bool) -> Explanation:
        self.delivered = None
        expire = partial(self.cluster.expire_timer, name, for_all_clocks=for_all_clocks)
        return explanations.explain_timer(self._take_turn(name, expire))

    def _write(self, name: NodeId) -> Explanation:
        node = self.cluster.nodes[name]
        turn = self._take_turn(name, partial(node.propose, [b"x=%d" % (len(self.writes) + 1)]))
        (entry,) = node.log.slice(node.log.last_index)
        self.writes.append(ClientWrite(name, entry))
        return explanations.explain_write(turn, entry)

    def _drop(self, envelope: Envelope) -> Explanation:
        self.cluster.take(envelope)
        return explanations.explain_drop(envelope)

    def _kill(self, name: NodeId) -> Explanation:
        self.cluster.kill(name)
        for node in self.cluster.nodes.values():
            self.cluster.end_turn(node)
        for write in self.writes:
            if (write.node, write.answer) == (name, "waiting"):
                write.answer = "unknown"
        return explanations.explain_kill(name)

    def _restart(self, name: NodeId) -> Explanation:
        self.cluster.start(name)
        return explanations.explain_restart(self.cluster.nodes[name])

    def _cut(self, one: NodeId, other: NodeId) -> Explanation:
        self.cluster.cut_link(frozenset((one, other)))
        return explanations.explain_link(one, other, is_cut=True)

    def _heal(self, one: NodeId, other: NodeId) -> Explanation:
        self.cluster.cut_links.remove(frozenset((one, other)))
        return explanations.explain_link(one, other, is_cut=False)


def _is_heartbeat(item: Envelope | DiskWrite) -> bool:
    return isinstance(item, Envelope) and isinstance(item.message, Heartbeat | HeartbeatReply)


def replay(setup: Setup, actions: tuple[str, ...]) -> Run:
    """Return a new run after ``actions``. Raises ``RunError``, and ``InvariantViolation`` for a bug."""
    if setup.algorithm not in ELECTIONS or setup.node_count not in NODE_COUNTS:
        raise RunError(f"a run needs 3 or 5 nodes, and one of the algorithms {', '.join(ELECTIONS)}")
    if len(actions) > MAX_ACTIONS:
        raise RunError(f"a run can have at most {MAX_ACTIONS:,} actions: go back, or start a new one")
    if not actions:
        return Run(setup)
    done_count = (len(actions) - 1) // _CHECKPOINT_ACTIONS * _CHECKPOINT_ACTIONS
    run: Run = pickle.loads(_make_checkpoint(setup, actions[:done_count]))  # noqa: S301 - our own bytes
    for number, action in enumerate(actions[done_count:], done_count + 1):
        try:
            run.perform(action)
        except RunError as error:
            raise RunError(f"action {number} of this run, {action[:50]!r}, is invalid: {error}") from None
    return run


@lru_cache(maxsize=2 * MAX_ACTIONS // _CHECKPOINT_ACTIONS)
def _make_checkpoint(setup: Setup, actions: tuple[str, ...]) -> bytes:
    return pickle.dumps(replay(setup, actions))
