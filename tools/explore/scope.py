"""A ``Scope`` is a prepared situation, and the bounds on what may happen from there."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import cycle
from math import inf
from typing import NamedTuple

from raftkv.base.text import format_count
from raftkv.consensus.types import Membership, MembershipChange, NodeId, RaftLimits
from tools.explore.disk import Disk
from tools.explore.properties import History
from tools.explore.server import Event, EventKind, Output, Server, Timeless


class Step(NamedTuple):
    """One event at one server, with its effect. The servers must not be changed."""

    event: Event
    before: Server
    after: Server
    output: Output


class Setup(NamedTuple):
    """A fixed run that leads to the first state of a search."""

    description: str
    # Each action is a server, its event, and the servers that then exchange messages until none is left.
    actions: tuple[tuple[str, Event, str], ...]

    def then(self, description: str, *actions: tuple[str, Event, str]) -> Setup:
        return Setup(description, (*self.actions, *actions))


class Goal(NamedTuple):
    """The situation that a scope exists for. If no run reaches it, the bounds are too tight, and it fails."""

    description: str
    is_reached: Callable[[Step, History], object]


@dataclass(frozen=True, kw_only=True)
class Scope:
    goal: Goal
    setup: Setup

    # How often each kind of event may happen in a run. Messages arrive and writes finish without a limit.
    budget: Mapping[EventKind, float]
    max_term: int

    # For some kinds of events, the servers to which they are limited.
    only_at: Mapping[EventKind, str] = field(default_factory=dict)

    # How many messages may be in flight at once. They arrive at any time, in any order. All others are lost.
    max_in_flight: int = 1
    has_duplicates: bool = False

    # Heartbeats matter to reads and to the followers' commit indexes. Elsewhere, they only add states.
    loses_heartbeats: bool = True
    skips_pre_votes: bool = True

    # A read that misses a no-op could as well miss a write. This way, finding that takes fewer steps.
    no_ops_count_as_writes: bool = True

    membership: Membership = Membership.from_voters("n1", "n2", "n3")  # noqa: RUF009
    changes: tuple[MembershipChange, ...] = ()

    # The election algorithms of n1, n2 and so on. The list repeats.
    algorithms: tuple[str, ...] = ("raft",)
    lease_ms: float = 0.0
    limits: RaftLimits = field(default_factory=RaftLimits)

    @property
    def names(self) -> tuple[NodeId, ...]:
        return self.membership.members

    def allows(self, name: NodeId, event: Event) -> bool:
        """Return whether ``event`` may ever happen to the server ``name``."""
        is_possible = event.kind in self.budget or event.kind == "fsync"
        return is_possible and name in self.only_at.get(event.kind, name).split()

    def prepare(self) -> tuple[list[Server], History]:
        """Start the servers, and run the setup."""
        timing = Timeless(self.lease_ms)
        servers = {
            str(name): Server(
                name, Disk(self.membership), algorithm, timing, self.limits, skips_pre_votes=True
            )
            for name, algorithm in zip(self.names, cycle(self.algorithms))
        }
        for server in servers.values():
            # A node that has just started acts as if it had granted a lease.
            server.handle(Event("clock", self.lease_ms))
        history = History()
        for first_name, first_event, connected in self.setup.actions:
            reached = self.names if connected == "all" else connected.split()
            queue = [(first_name, first_event)]
            for name, event in queue:
                output = servers[name].handle(event)
                history = history.with_event(servers[name], output)
                queue += [
                    (sent.receiver, Event("receive", sent))
                    for sent in output.sent
                    if sent.receiver in reached
                ]
        for server in servers.values():
            server.skips_pre_votes = self.skips_pre_votes
        return list(servers.values()), history

    def describe_bounds(self) -> str:
        events = []
        for kind, count in self.budget.items():
            place = f" at {self.only_at[kind].replace(' ', ' or ')}" if kind in self.only_at else ""
            events.append(
                f"{'any number of' if count == inf else count} {kind}{'' if count == 1 else 's'}{place}"
            )
        algorithms = (
            "" if self.algorithms == ("raft",) else f" ({', '.join(map(str.title, self.algorithms))})"
        )
        bounds = [
            f"{len(self.names)} nodes{algorithms}",
            f"terms up to {self.max_term}",
            ", ".join(events),
            f"at most {format_count(self.max_in_flight, 'message')} under way, while all others are lost",
        ]
        options = {
            "a message has room for only one entry, as with large writes": self.limits.max_append_entries
            == 1,
            "messages may arrive twice": self.has_duplicates,
            "heartbeats are lost": self.loses_heartbeats,
            "PreVotes always succeed": self.skips_pre_votes,
        }
        return "; ".join([*bounds, *(text for text, applies in options.items() if applies)])
