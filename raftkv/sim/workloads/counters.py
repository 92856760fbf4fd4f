"""Clients of a sharded store: they count in keys, and repeat each request until it is answered.

So every value tells whether the store is linearizable: no value is returned twice, none is smaller than one
that was returned before the request began, and in the end each key has the number of its increments.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from raftkv.consensus.types import InvariantViolation
from raftkv.errors import RaftkvError
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.commands.operations import Increment, Txn
from raftkv.state_machine.commands.results import IncrementResult
from raftkv.state_machine.idempotency.numbered_keys import format_numbered_key
from raftkv.state_machine.store.ring import shard_of_key

_THINK_MS = 20.0
_RETRY_DELAY_MS = 10.0
_TIMEOUT_MS = 600.0
_RESPONSE_LOSS_RATE = 0.2  # share of the answers

# A request whose answer was lost is repeated after this time, on average.
_LOST_RESPONSE_RETRY_MS = 500.0


@dataclass(slots=True)
class _CounterState:
    name: bytes

    # These count the increments that were begun and finished.
    started: int = 0
    completed: int = 0

    # These are the largest value and the largest revision that were returned.
    value: int = 0
    revision: int = 0

    # Writes must get later revisions than this.
    first_revision: int = 0
    is_abandoned: bool = False
    returned_values: set[int] = field(default_factory=set)


@dataclass(slots=True)
class _CounterRequest:
    key: _CounterState

    # A read has an empty idempotency key.
    idempotency_key: str

    # ``lower_bound`` has the key's value and revision when the request began.
    lower_bound: tuple[int, int]
    attempts: int = 0
    is_done: bool = False


class CounterWorkload:
    def __init__(
        self,
        world: SimWorld,
        choose: Callable[[bytes], SimServer | None],
        is_live: Callable[[SimServer], bool],
        *,
        clients: int,
        keys: int,
    ) -> None:
        """``choose`` returns the server for the next request for a key, if there is one.

        ``is_live`` returns whether a server's answers still count.
        """
        self._world = world
        self._pick_server = choose
        self._is_live = is_live
        self._clients = clients
        self._keys = [_CounterState(b"k%d" % number) for number in range(keys)]

        # Each client numbers its increments.
        self._sequence_numbers = Counter[int]()
        self._is_stopped = False
        self.pending = 0
        self.outcomes = Counter[str]()

    def start(self) -> None:
        for client in range(self._clients):
            self._schedule_next_request(client)

    def stop(self) -> None:
        """Stops beginning new requests."""
        self._is_stopped = True

    def abandon_keys_in_shards(self, shards: bytes) -> None:
        """Switches to new keys in the shards that lose writes by a restore, which have a 1 in ``shards``."""
        for at, key in enumerate(self._keys):
            if shards[shard_of_key(key.name)]:
                key.is_abandoned = True
                # Revisions must grow across a restore, too.
                self._keys[at] = _CounterState(
                    b"{k%d} from %f" % (at, self._world.now_ms), first_revision=key.revision
                )

    def read_all(self) -> None:
        """Reads all keys. Called at the end, when no request is pending."""
        for key in self._keys:
            self._start_request(_CounterRequest(key, "", (key.completed, key.revision)), 0)

    def _schedule_next_request(self, client: int) -> None:
        self._world.call_later(
            self._world.random.expovariate(1 / _THINK_MS), partial(self._send_next_request, client)
        )

    def _send_next_request(self, client: int) -> None:
        if self._is_stopped:
            return
        random = self._world.random
        key = random.choice(self._keys)
        idempotency_key = ""
        if random.random() < 0.6:
            key.started += 1
            self._sequence_numbers[client] += 1
            number = self._sequence_numbers[client]
            idempotency_key = (
                format_numbered_key(f"{client:032x}", number, number) if client % 2 else f"{client} {number}"
            )
        self._start_request(_CounterRequest(key, idempotency_key, (key.value, key.revision)), client)

    def _start_request(self, request: _CounterRequest, client: int) -> None:
        self.pending += 1
        self._send_attempt(request, client, 0)

    def _send_attempt(self, request: _CounterRequest, client: int, attempt: int) -> None:
        """Sends a request to any node, unless there is already an answer or a later attempt."""
        if request.is_done or request.attempts != attempt:
            return
        if request.key.is_abandoned:
            self._finish_request(request, client)
            return
        request.attempts += 1
        again = partial(self._send_attempt, request, client, request.attempts)
        server = self._pick_server(request.key.name)
        node = None if server is None else server.node
        if server is None or node is None or not server.accepts_requests:
            self._world.call_later(_RETRY_DELAY_MS, again)
            return
        database = node.database
        deadline = server.loop.time() + _TIMEOUT_MS / 1000

        async def ask() -> None:
            try:
                if request.idempotency_key:
                    command = Txn([], [Increment(request.key.name, 1)], [])
                    done = await database.execute(
                        command, deadline=deadline, adds_bytes=10, idempotency_key=request.idempotency_key
                    )
                    (result,) = done.results
                else:
                    item = await database.get(request.key.name, deadline=deadline)
                    result = IncrementResult(int(item.value), item.mod_revision, 0) if item else None
            except RaftkvError as error:
                self.outcomes[error.code] += 1
                self._world.call_later(_RETRY_DELAY_MS, again)
            else:
                if self._world.random.random() < _RESPONSE_LOSS_RATE and not self._is_stopped:
                    self._world.call_later(self._world.random.expovariate(1 / _LOST_RESPONSE_RETRY_MS), again)
                else:
                    self._world.call_later(0.0, partial(self._on_response, request, client, server, result))

        server.loop.spawn(ask)
        self._world.call_later(2 * _TIMEOUT_MS, again)

    def _on_response(
        self, request: _CounterRequest, client: int, server: SimServer, result: IncrementResult | None
    ) -> None:
        # An earlier attempt may be answered late.
        if request.is_done or request.key.is_abandoned or not self._is_live(server):
            return
        key, (floor, floor_revision) = request.key, request.lower_bound
        value, revision = (result.value, result.revision) if result else (0, 0)
        kind = "increments" if request.idempotency_key else "reads"
        self._world.trace(f"c{client} {kind} {key.name.decode()} at {server.name}: {value}")
        is_new = (
            value not in key.returned_values
            and value > floor
            and revision > max(floor_revision, key.first_revision)
        )
        if request.idempotency_key and not is_new:
            raise InvariantViolation(f"{server.name} increments {key} to {value} at {revision} after {floor}")
        if not floor <= value <= key.started or revision < floor_revision:
            raise InvariantViolation(
                f"{server.name} reads {value} at {revision} after {request.lower_bound}: {key}"
            )
        if request.idempotency_key:
            key.returned_values.add(value)
            key.completed += 1
        key.value, key.revision = max(key.value, value), max(key.revision, revision)
        self.outcomes["ok"] += 1
        self._finish_request(request, client)

    def _finish_request(self, request: _CounterRequest, client: int) -> None:
        request.is_done = True
        self.pending -= 1
        self._schedule_next_request(client)
