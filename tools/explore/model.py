"""The states of a cluster within a ``Scope``, and the steps between them.

A cluster has millions of states, but each server has only thousands. So the real code runs once for each pair
of a server's state and an event. The search only combines these cached results, which takes microseconds.
"""

import pickle
from collections.abc import Hashable, Iterator
from functools import cache
from itertools import combinations
from typing import NamedTuple

from raftkv.consensus import Envelope
from raftkv.consensus.messages import Heartbeat
from tools.explore.fingerprint import fingerprint
from tools.explore.properties import History, Violation
from tools.explore.scope import Scope, Step
from tools.explore.server import Event, Output, Server


class ServerState:
    """An immutable state of one server. Equal states are the same object, so comparing them is quick."""

    def __init__(self, server: Server, events: list[Event]) -> None:
        # Only for reading.
        self.server = server
        # What may happen next, unless it exceeds the budget.
        self.events = events
        self._pickled = pickle.dumps(server)

    def copy_server(self) -> Server:
        server: Server = pickle.loads(self._pickled)
        return server


class Past:
    """What a state must remember of the run that led to it. Equal ones are the same object, too."""

    def __init__(
        self, history: History, budget: tuple[float, ...], violation: Violation | None = None
    ) -> None:
        self.history = history
        # How many events of each kind in ``Scope.budget`` are left.
        self.budget = budget
        self.violation = violation


Network = tuple[int, ...]
"""The sorted ids of the messages in flight."""


class State(NamedTuple):
    """A state of the whole cluster."""

    servers: tuple[ServerState, ...]
    network: Network
    past: Past


class Move(NamedTuple):
    """The effect of one event on the parts of a ``State``."""

    step: Step
    server: ServerState
    received_id: int | None
    sent_ids: tuple[int, ...]
    past: Past


class Model:
    """Provides ``Search`` with the first state of ``scope``, and with the successors of each state."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.has_reached_goal = False
        self._server_states: dict[bytes, ServerState] = {}
        self._pasts: dict[tuple[History, tuple[float, ...]], Past] = {}
        self._messages: list[Envelope] = []
        self._message_ids: dict[Hashable, int] = {}

        # Each search has its own caches, because a mutant changes what the same event does.
        self._cached_local_moves = cache(self._list_local_moves)
        self._cached_deliveries = cache(self._list_deliveries)
        self._cached_networks = cache(self._list_networks)
        self._cached_run_event = cache(self._run_event)

        servers, history = scope.prepare()
        past = self._intern_past(history, tuple(scope.budget.values()))
        self.start = State(tuple(map(self._intern_server, servers)), (), past)

    @staticmethod
    def is_bad(state: State) -> bool:
        return state.past.violation is not None

    def successors(self, state: State) -> Iterator[tuple[Step, State]]:
        """Yield every step that is possible in ``state``, with the state that it leads to."""
        servers, network, past = state
        for position, server in enumerate(servers):
            moves = self._cached_local_moves(server, past)
            for message_id in network:
                moves += self._cached_deliveries(server, past, message_id)
            for step, new_server, received_id, sent_ids, new_past in moves:
                new_servers = (*servers[:position], new_server, *servers[position + 1 :])
                for new_network in self._cached_networks(network, received_id, sent_ids):
                    yield step, State(new_servers, new_network, new_past)

        # Leases only work if clocks advance together, so time passes for all servers in one step.
        if self.scope.lease_ms:
            event = Event("clock", self.scope.lease_ms)
            for move in self._list_moves(servers[0], past, event):
                aged_servers = tuple(self._cached_run_event(server, event)[0] for server in servers)
                yield move.step, State(aged_servers, network, move.past)

    # -- the network ---------------------------------------------------------------------------------------

    def _list_networks(
        self, network: Network, received_id: int | None, sent_ids: tuple[int, ...]
    ) -> list[Network]:
        """Return the possible networks after a step: one for each choice of new messages that will arrive.

        Deciding now which messages get lost is the same as losing them later, but needs fewer states.
        """
        in_flight = set(network) - {received_id}
        candidates = set(sent_ids)
        if self.scope.has_duplicates and received_id is not None:
            candidates.add(received_id)
        return [
            tuple(sorted(in_flight.union(chosen)))
            for count in range(self.scope.max_in_flight - len(in_flight) + 1)
            for chosen in combinations(sorted(candidates - in_flight), count)
        ]

    def _intern_message(self, envelope: Envelope) -> int:
        key = (envelope.sender, envelope.receiver, envelope.term, envelope.message)
        if key not in self._message_ids:
            self._message_ids[key] = len(self._messages)
            self._messages.append(envelope)
        return self._message_ids[key]

    def _resolve(self, event: Event) -> Event:
        """Replace a message's id with its envelope. The caches use the id, because envelopes are mutable."""
        return Event("receive", self._messages[event.argument]) if event.kind == "receive" else event

    # -- one server ----------------------------------------------------------------------------------------

    def _list_local_moves(self, server: ServerState, past: Past) -> tuple[Move, ...]:
        return tuple(move for event in server.events for move in self._list_moves(server, past, event))

    def _list_deliveries(self, server: ServerState, past: Past, message_id: int) -> tuple[Move, ...]:
        if self._messages[message_id].receiver != server.server.name:
            return ()
        return self._list_moves(server, past, Event("receive", message_id))

    def _list_moves(self, before: ServerState, past: Past, event: Event) -> tuple[Move, ...]:
        """Return the effect of ``event``, or nothing if that exceeds the scope's bounds."""
        budget = dict(zip(self.scope.budget, past.budget, strict=True))
        if event.kind in budget:
            if budget[event.kind] == 0:
                return ()
            budget[event.kind] -= 1
        elif event.kind not in ("receive", "fsync"):
            return ()
        history = past.history
        if event.kind in ("read", "lease read"):
            event = Event(event.kind, len(history.reads))
            history = history.with_new_read(must_see_no_ops=self.scope.no_ops_count_as_writes)

        after, output, crash = self._cached_run_event(before, event)
        if after.server.node.current_term > self.scope.max_term:
            return ()
        step = Step(self._resolve(event), before.server, after.server, output)
        try:
            if crash:
                raise crash
            history = history.with_event(after.server, output)
        except Violation as violation:
            return (Move(step, after, None, (), Past(history, past.budget, violation)),)
        if self.scope.goal.is_reached(step, history):
            self.has_reached_goal = True

        # An event without any effect leads nowhere new. A message could have been lost instead.
        if after is before and output == Output():
            return ()
        received_id = event.argument if event.kind == "receive" else None
        sent_ids = tuple(self._intern_message(sent) for sent in output.sent if not self._is_always_lost(sent))
        return (Move(step, after, received_id, sent_ids, self._intern_past(history, tuple(budget.values()))),)

    def _is_always_lost(self, envelope: Envelope) -> bool:
        return self.scope.loses_heartbeats and isinstance(envelope.message, Heartbeat)

    def _run_event(self, before: ServerState, event: Event) -> tuple[ServerState, Output, Violation | None]:
        """Run the real code. An exception would stop a real node, so it is a violation, too."""
        server = before.copy_server()
        try:
            output = server.handle(self._resolve(event))
        except Exception as error:
            return before, Output(), Violation("crash freedom", f"{server.name} stops with {error!r}.")
        return self._intern_server(server), output, None

    def _intern_server(self, server: Server) -> ServerState:
        key = fingerprint(server)
        if key not in self._server_states:
            peers = [name for name in self.scope.names if name != server.name]
            events = server.list_events(peers, self.scope.changes)
            allowed_events = [event for event in events if self.scope.allows(server.name, event)]
            self._server_states[key] = ServerState(server, allowed_events)
        return self._server_states[key]

    def _intern_past(self, history: History, budget: tuple[float, ...]) -> Past:
        if (history, budget) not in self._pasts:
            self._pasts[history, budget] = Past(history, budget)
        return self._pasts[history, budget]
