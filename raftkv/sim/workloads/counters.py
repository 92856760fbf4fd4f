"""Clients of a sharded store: they count in keys, and repeat each request until it is answered.

So every value tells whether the store is linearizable: no value is returned twice, none is smaller than one
that was returned before the request began, and in the end each key has the number of its increments.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from raftkv.consensus.types import InvariantBroken
from raftkv.errors import RaftkvError
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.world import World
from raftkv.state_machine.commands.operations import Increment, Txn
from raftkv.state_machine.commands.results import IncrementResult
from raftkv.state_machine.idempotency.numbered_keys import format_numbered_key
from raftkv.state_machine.store.ring import shard_of_key

_THINK_MS = 20.0
_PAUSE_MS = 10.0
_TIMEOUT_MS = 600.0
_LOST = 0.2  # share of the answers

# A request whose answer was lost is repeated after this time, on average.
_LOST_FOR_MS = 500.0


@dataclass(slots=True)
class _Key:
    name: bytes

    # These count the increments that were begun and finished.
    begun: int = 0
    done: int = 0

    # These are the largest value and the largest revision that were returned.
    value: int = 0
    revision: int = 0

    # Writes must get later revisions than this.
    first_revision: int = 0
    is_forgotten: bool = False
    returned: set[int] = field(default_factory=set)


@dataclass(slots=True)
class _Request:
    key: _Key

    # A read has an empty idempotency key.
    idempotency_key: str

    # ``floor`` has the key's value and revision when the request began.
    floor: tuple[int, int]
    attempts: int = 0
    is_done: bool = False


class Counters:
    def __init__(
        self,
        world: World,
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
        self._choose = choose
        self._is_live = is_live
        self._clients = clients
        self._keys = [_Key(b"k%d" % number) for number in range(keys)]

        # Each client numbers its increments.
        self._numbers = Counter[int]()
        self._is_over = False
        self.pending = 0
        self.outcomes = Counter[str]()

    def start(self) -> None:
        for client in range(self._clients):
            self._continue(client)

    def stop(self) -> None:
        """Stops beginning new requests."""
        self._is_over = True

    def forget(self, shards: bytes) -> None:
        """Switches to new keys in the shards that lose writes by a restore, which have a 1 in ``shards``."""
        for at, key in enumerate(self._keys):
            if shards[shard_of_key(key.name)]:
                key.is_forgotten = True
                # Revisions must grow across a restore, too.
                self._keys[at] = _Key(
                    b"{k%d} from %f" % (at, self._world.now_ms), first_revision=key.revision
                )

    def read_all(self) -> None:
        """Reads all keys. Called at the end, when no request is pending."""
        for key in self._keys:
            self._begin(_Request(key, "", (key.done, key.revision)), 0)

    def _continue(self, client: int) -> None:
        self._world.after(self._world.random.expovariate(1 / _THINK_MS), partial(self._next, client))

    def _next(self, client: int) -> None:
        if self._is_over:
            return
        random = self._world.random
        key = random.choice(self._keys)
        idempotency_key = ""
        if random.random() < 0.6:
            key.begun += 1
            self._numbers[client] += 1
            number = self._numbers[client]
            idempotency_key = (
                format_numbered_key(f"{client:032x}", number, number) if client % 2 else f"{client} {number}"
            )
        self._begin(_Request(key, idempotency_key, (key.value, key.revision)), client)

    def _begin(self, request: _Request, client: int) -> None:
        self.pending += 1
        self._attempt(request, client, 0)

    def _attempt(self, request: _Request, client: int, attempt: int) -> None:
        """Sends a request to any node, unless there is already an answer or a later attempt."""
        if request.is_done or request.attempts != attempt:
            return
        if request.key.is_forgotten:
            self._finish(request, client)
            return
        request.attempts += 1
        again = partial(self._attempt, request, client, request.attempts)
        server = self._choose(request.key.name)
        node = None if server is None else server.node
        if server is None or node is None or not server.takes_requests:
            self._world.after(_PAUSE_MS, again)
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
                self._world.after(_PAUSE_MS, again)
            else:
                if self._world.random.random() < _LOST and not self._is_over:
                    self._world.after(self._world.random.expovariate(1 / _LOST_FOR_MS), again)
                else:
                    self._world.after(0.0, partial(self._answered, request, client, server, result))

        server.loop.spawn(ask)
        self._world.after(2 * _TIMEOUT_MS, again)

    def _answered(
        self, request: _Request, client: int, server: SimServer, result: IncrementResult | None
    ) -> None:
        # An earlier attempt may be answered late.
        if request.is_done or request.key.is_forgotten or not self._is_live(server):
            return
        key, (floor, floor_revision) = request.key, request.floor
        value, revision = (result.value, result.revision) if result else (0, 0)
        kind = "increments" if request.idempotency_key else "reads"
        self._world.note(f"c{client} {kind} {key.name.decode()} at {server.name}: {value}")
        is_new = (
            value not in key.returned and value > floor and revision > max(floor_revision, key.first_revision)
        )
        if request.idempotency_key and not is_new:
            raise InvariantBroken(f"{server.name} increments {key} to {value} at {revision} after {floor}")
        if not floor <= value <= key.begun or revision < floor_revision:
            raise InvariantBroken(f"{server.name} reads {value} at {revision} after {request.floor}: {key}")
        if request.idempotency_key:
            key.returned.add(value)
            key.done += 1
        key.value, key.revision = max(key.value, value), max(key.revision, revision)
        self.outcomes["ok"] += 1
        self._finish(request, client)

    def _finish(self, request: _Request, client: int) -> None:
        request.is_done = True
        self.pending -= 1
        self._continue(client)
