"""Random command generation for simulated clients: transactions, batches, leases, counters and retries.

The commands use three sets of keys: ``k0``, ``k1``, ... for ordinary values, ``n0`` and ``n1`` for counters,
and ``r00`` to ``r29`` for *expensive* operations, which test the limit on one command's work.

Some commands carry an idempotency key, so that they can be retried. It has one of two forms:

- User-chosen, such as ``t17``. The command is wrapped in an ``IdempotentCommand``.
- Numbered by the client library, as in ``client:ID:SEQUENCE_NUMBER:...``. The command is wrapped in a
  ``SequencedCommand``. The client *releases* such a key to declare that it won't retry the command.

A value that is repeated in the argument of ``random.choice`` is meant to be drawn more often.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from raftkv.client.http.idempotency import IdempotencyKeyGenerator
from raftkv.protocol.revisions_hash import hash_revisions
from raftkv.sim.world.plan import SimulationPlan
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.commands.commands import (
    BatchableCommand,
    BatchCommand,
    GrantLease,
    IdempotentCommand,
    KeepAlive,
    RequestCommand,
    RevokeLease,
    SequencedCommand,
)
from raftkv.state_machine.commands.operations import (
    BoundedIncrement,
    Compare,
    CompareOperator,
    CompareTarget,
    Condition,
    ConditionKind,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Increment,
    Operation,
    Put,
    PutKeepingTtl,
    Touch,
    Txn,
)
from raftkv.state_machine.idempotency.numbered_keys import make_idempotent

# A fixed lease id that clients request again and again.
REUSED_LEASE_ID = 77

# In a grant, this id lets the state machine choose one.
_AUTO_LEASE_ID = 0
# In a put, this id means that the key has no lease.
_NO_LEASE = 0

_MAX_QUEUED_RETRIES = 8
_MAX_ATTEMPTS = 4
_MAX_TXN_DEPTH = 3
_INCREMENT_AMOUNT = 3
_NUMBERED_IDEMPOTENCY_KEY_PREFIX = "client:"

_SEND_QUEUED_RETRY_PROBABILITY = 0.3
_CONDITIONAL_BATCH_PROBABILITY = 0.3
_SIMULTANEOUS_EXPIRY_PROBABILITY = 0.15
_LATE_DUPLICATE_PROBABILITY = 0.1
_NUMBERED_KEY_PROBABILITY = 0.6
_REUSED_KEY_PROBABILITY = 0.2
_CLIENT_RESTART_PROBABILITY = 0.05

# The relative frequency of each kind of command.
_COMMAND_WEIGHTS = {
    "txn": 6,
    "batch": 2,
    # A write with an idempotency key, which is applied at most once.
    "once": 5,
    "put": 4,
    "increment": 2,
    "delete_range": 1,
    "grant": 2,
    "keep_alive": 3,
    "touch": 3,
    "revoke": 1,
    "expensive": 4,
}

# Exclusive range ends that cover some or all of the ordinary keys ("l" is the letter after "k").
_SOME_KEYS_END = b"k3"
_ALL_KEYS_END = b"l"

_EXPENSIVE_KEYS = tuple(b"r%02d" % number for number in range(30))
_EXPENSIVE_RANGE_END = b"s"  # the letter after "r"


@dataclass(slots=True)
class GeneratedCommand:
    """A client's command, with what is needed to retry it and to check its response."""

    # The state machine command to send.
    payload: RequestCommand | IdempotentCommand | SequencedCommand

    # The highest acknowledged revision when the command was first sent.
    min_revision: int

    first_sent_at_ms: float

    # A unique value that is written if and only if the command succeeds. Only a single put without an
    # idempotency key has one.
    unique_value: bytes | None = None

    # The command's own idempotency key. None if it has none, or deliberately reuses another command's key.
    idempotency_key: str | None = None

    # None unless the command has a numbered idempotency key to release.
    release_idempotency_key: Callable[[], object] | None = None

    # Whether this is a delayed duplicate that arrives after its idempotency key was released.
    is_late_duplicate: bool = False
    attempts: int = 0

    @property
    def operation_name(self) -> str:
        return self.payload.op


class CommandGenerator:
    """A source of random write commands, including retries and delayed duplicates of earlier commands."""

    def __init__(self, world: SimWorld, plan: SimulationPlan) -> None:
        self._world = world
        self._random = world.random
        self._plan = plan

        # The ids of the most recently granted or renewed leases.
        self.recent_leases = deque([REUSED_LEASE_ID], maxlen=8)
        # The key of the latest put with a TTL. A touch of any other key is usually refused.
        self._last_ttl_key = b"k0"

        # The first result received for each idempotency key. ``responses.py`` fills this in.
        self.first_results: dict[str, Any] = {}
        self._retry_queue: deque[GeneratedCommand] = deque()
        # Recent commands whose numbered keys were released. Delayed duplicates are drawn from these.
        self._released_commands: deque[GeneratedCommand] = deque(maxlen=20)
        # Simulate two client programs, each with several concurrent writes.
        self._idempotency_key_generators = [self._create_idempotency_key_generator() for _ in range(2)]

        # A counter that makes values, idempotency keys and lease ids unique.
        self._unique_counter = 0

    def _create_idempotency_key_generator(self) -> IdempotencyKeyGenerator:
        """Create the key generator of a client that never changes its id or skips sequence numbers."""
        client_id = self._world.random.randbytes(16).hex()
        return IdempotencyKeyGenerator(lambda: client_id, generate_gap=lambda: 0, clock=lambda: 0.0)

    def draw_command(self, min_revision: int, mod_revisions: dict[bytes, int]) -> GeneratedCommand:
        """Return a new command, a retry or a delayed duplicate.

        ``min_revision`` is the highest acknowledged revision. ``mod_revisions`` maps each key to its latest
        known ``mod_revision``.
        """
        random = self._random
        if self._retry_queue and random.random() < _SEND_QUEUED_RETRY_PROBABILITY:
            command = self._retry_queue.popleft()
            # Probes count the situations that the simulation has covered.
            self._world.probes["idempotency key repeated"] += 1
        elif self._released_commands and random.random() < _LATE_DUPLICATE_PROBABILITY:
            command = replace(
                random.choice(self._released_commands), release_idempotency_key=None, is_late_duplicate=True
            )
        else:
            kind = random.choices(list(_COMMAND_WEIGHTS), list(_COMMAND_WEIGHTS.values()))[0]
            if kind == "once":
                command = self._draw_idempotent_command(min_revision, mod_revisions)
            else:
                write = self._draw_command_of_kind(kind, mod_revisions)
                unique_value = write.value if isinstance(write, Put) else None
                command = GeneratedCommand(write, min_revision, self._world.now_ms, unique_value)
        command.attempts += 1
        return command

    def on_attempt_finished(self, command: GeneratedCommand, outcome: str) -> None:
        """Randomly queue a retry of a command with an idempotency key, even if the attempt succeeded.

        A numbered key is released once its command isn't retried, or is evicted from the full retry queue.
        """
        if command.idempotency_key is None or command.is_late_duplicate:
            return
        retry_probability = 0.9 if outcome != "ok" else 0.4
        if command.attempts < _MAX_ATTEMPTS and self._random.random() < retry_probability:
            self._retry_queue.append(command)
            if len(self._retry_queue) > _MAX_QUEUED_RETRIES:
                self._release_numbered_key(self._retry_queue.popleft())
        else:
            self._release_numbered_key(command)

    def _release_numbered_key(self, command: GeneratedCommand) -> None:
        """Declare that ``command`` won't be retried, if it has a numbered idempotency key."""
        if command.release_idempotency_key is not None:
            command.release_idempotency_key()
            self._released_commands.append(command)

    def _draw_idempotent_command(
        self, min_revision: int, mod_revisions: dict[bytes, int]
    ) -> GeneratedCommand:
        """Return a random write under a numbered, user-chosen or reused idempotency key.

        Its ``unique_value`` stays None: even if one attempt fails, a retry may write the value.
        """
        random = self._random
        kind = random.choice(("txn", "batch", "put", "increment", "increment", "touch", "expensive"))
        write = self._draw_command_of_kind(kind, mod_revisions)

        user_chosen_keys = [
            key for key in self.first_results if not key.startswith(_NUMBERED_IDEMPOTENCY_KEY_PREFIX)
        ]
        release: Callable[[], object] | None = None
        is_reused = False
        if random.random() < _NUMBERED_KEY_PROBABILITY:
            idempotency_key, release = self._allocate_numbered_key()
        elif user_chosen_keys and random.random() < _REUSED_KEY_PROBABILITY:
            # Reuse the key of a different request, which the store must reject.
            idempotency_key = random.choice(user_chosen_keys)
            is_reused = True
        else:
            idempotency_key = f"t{self._unique_counter}"
        self._unique_counter += 1
        return GeneratedCommand(
            make_idempotent(idempotency_key, fingerprint=b"%d" % self._unique_counter, command=write),
            min_revision,
            self._world.now_ms,
            idempotency_key=None if is_reused else idempotency_key,
            release_idempotency_key=release,
        )

    def _allocate_numbered_key(self) -> tuple[str, Callable[[], object]]:
        """Return a random client's next idempotency key, and the function that releases the key."""
        client_index = self._random.randrange(len(self._idempotency_key_generators))
        if self._random.random() < _CLIENT_RESTART_PROBABILITY:
            self._idempotency_key_generators[client_index] = self._create_idempotency_key_generator()
        # The key stays allocated across retries, so a ``with`` block can't be used.
        allocation = self._idempotency_key_generators[client_index].allocate_key()
        return allocation.__enter__(), partial(allocation.__exit__, None, None, None)

    def _draw_command_of_kind(
        self, kind: str, mod_revisions: dict[bytes, int]
    ) -> BatchableCommand | BatchCommand:
        if kind != "batch":
            return self._draw_single_command(kind, mod_revisions)
        if self._random.random() < _SIMULTANEOUS_EXPIRY_PROBABILITY:
            return self._draw_simultaneous_expiry()
        if self._random.random() < _CONDITIONAL_BATCH_PROBABILITY:
            return BatchCommand([self._draw_conditional_write(mod_revisions) for _ in range(5)])
        kinds = self._random.choices(("txn", "put", "increment", "delete_range", "grant", "expensive"), k=2)
        parts = [self._draw_single_command(part_kind, mod_revisions) for part_kind in kinds]
        return BatchCommand([*parts, Delete(self.draw_key())])

    def _draw_conditional_write(self, mod_revisions: dict[bytes, int]) -> Put | Delete:
        """Return a write with a condition that often holds, as in the batches of a rollback."""
        key = self.draw_key()
        kind = self._random.choices(list(ConditionKind), weights=(3, 1, 1, 3))[0]
        condition = Condition(kind, (mod_revisions.get(key, 0),))
        if self._random.random() < 0.3:
            return Delete(key, condition)
        return Put(key, self._draw_unique_value(), condition=condition)

    def _draw_simultaneous_expiry(self) -> BatchCommand:
        """Return a key with a TTL and a lease with a key, which expire in the same log entry."""
        self._unique_counter += 1
        lease = 1000 * self._unique_counter
        ttl_ms = min(self._plan.features.ttl_choices_ms)
        # No other command writes these keys, so they usually survive until then.
        return BatchCommand(
            [
                Put(b"t%d" % lease, self._draw_unique_value(), ttl_ms=ttl_ms),
                GrantLease(lease, ttl_ms),
                Put(b"u%d" % lease, self._draw_unique_value(), lease=lease),
            ]
        )

    def _draw_single_command(self, kind: str, mod_revisions: dict[bytes, int]) -> BatchableCommand:
        random = self._random
        match kind:
            case "txn":
                compares = [self._draw_compare(mod_revisions) for _ in range(random.choice((0, 1, 1, 2)))]
                then = [self._draw_txn_operation(depth=1) for _ in range(random.randint(1, 4))]
                otherwise = [self._draw_txn_operation(depth=1) for _ in range(random.randint(0, 4))]
                return Txn(compares, then, otherwise)
            case "put":
                return self._draw_put(self._draw_unique_value())
            case "touch":
                # As from a client, which can only send a touch in a transaction or batch.
                return Txn([], [self._draw_touch()], [])
            case "increment":
                return self._draw_increment()
            case "delete_range":
                return self._draw_delete_range()
            case "grant":
                self._unique_counter += 1
                # The state machine assigns lease ids above the highest id so far. Client-chosen ids are far
                # apart, so that the assigned ids don't reach the next one.
                lease = random.choice(
                    (
                        _AUTO_LEASE_ID,
                        _AUTO_LEASE_ID,
                        _AUTO_LEASE_ID,
                        1000 * self._unique_counter,
                        REUSED_LEASE_ID,
                    )
                )
                return GrantLease(lease, random.choice(self._plan.features.ttl_choices_ms))
            case "expensive":
                return self._draw_expensive_operation()
            case "keep_alive":
                return KeepAlive(random.choice(self.recent_leases))
            case _:
                return RevokeLease(random.choice(self.recent_leases))

    def _draw_txn_operation(self, depth: int) -> Operation:
        """Return a random operation for a transaction at nesting level ``depth``."""
        random = self._random
        # Each number has a 10% chance. A case whose guard fails becomes an increment.
        match random.randrange(10):
            case 0 | 1 | 2:
                return self._draw_put(self._draw_unique_value())
            case 3:
                condition = random.choice((None, None, None, Condition(ConditionKind.EXISTS)))
                return Put(self.draw_key(), self._draw_unique_value(), condition=condition)
            case 4:
                return Delete(self.draw_key())
            case 5:
                return Get(self.draw_key()) if random.random() < 0.5 else self._draw_touch()
            case 6:
                limit = random.choice((1, 2, 100))
                flags = {"reverse": random.random() < 0.5, "keys_only": random.random() < 0.3}
                start = self.draw_key()
                end = random.choice((None, _ALL_KEYS_END, _SOME_KEYS_END))
                return GetRange(start, end, limit, **flags)
            case 7 if depth < _MAX_TXN_DEPTH:
                inner = [self._draw_txn_operation(depth + 1) for _ in range(random.randint(0, 2))]
                exists = Compare(self.draw_key(), CompareTarget.EXISTS, CompareOperator.EQUAL, 1)
                return Txn([exists], then=inner, otherwise=inner[:1])
            case 8 if random.random() < 0.3:
                return self._draw_delete_range()
            case _:
                return self._draw_increment()

    def _draw_put(self, value: bytes) -> Operation:
        key = self.draw_key()
        match self._random.randrange(3):
            case 0:
                self._last_ttl_key = key
                return Put(key, value, ttl_ms=self._random.choice(self._plan.features.ttl_choices_ms))
            case 1:
                return Put(key, value, lease=self._random.choice(self.recent_leases))
            case _ if self._random.random() < 0.3:
                condition = self._random.choice((None, None, Condition(ConditionKind.EXISTS)))
                return PutKeepingTtl(key, value, condition=condition)
            case _:
                return Put(key, value)

    def _draw_touch(self) -> Operation:
        new_ttl_ms = self._random.choice(self._plan.features.ttl_choices_ms)
        key = self._last_ttl_key if self._random.random() < 0.7 else self.draw_key()
        return Touch(key, self._random.choice((0, new_ttl_ms, new_ttl_ms + 1)))

    def _draw_increment(self) -> Operation:
        """Return an increment, usually of a key that only ever holds numbers."""
        random = self._random
        key = self._draw_counter_key() if random.random() < 0.85 else self.draw_key()
        if random.random() < 0.5:
            return Increment(key, by=_INCREMENT_AMOUNT)
        return BoundedIncrement(
            key,
            by=_INCREMENT_AMOUNT * random.choice((-2, -1, -1, 0, 1, 1)),
            min=random.choice((None, 0, _INCREMENT_AMOUNT)),
            max=random.choice((None, _INCREMENT_AMOUNT, 4 * _INCREMENT_AMOUNT)),
            ttl_ms=random.choice((0, random.choice(self._plan.features.ttl_choices_ms))),
        )

    def _draw_delete_range(self) -> Operation:
        start = self.draw_key()
        return DeleteRange(start, self._random.choice((start + b"\xff", _SOME_KEYS_END, _ALL_KEYS_END, None)))

    def _draw_compare(self, mod_revisions: dict[bytes, int]) -> Compare:
        random = self._random
        key = self.draw_key()
        target = random.choice(
            (CompareTarget.VALUE, CompareTarget.VALUE, CompareTarget.REVISIONS_HASH, *CompareTarget)
        )
        if target is CompareTarget.REVISIONS_HASH:
            # The range as the clients last saw it, which is outdated after a write, a deletion or an expiry.
            end_key = random.choice((key + b"\0", _SOME_KEYS_END))
            seen = [(each, at) for each, at in mod_revisions.items() if at and key <= each < end_key]
            if not seen and random.random() < 0.5:
                seen = [(key, 1)]  # as if the key had been deleted since
            return Compare(key, target, CompareOperator.EQUAL, hash_revisions(seen), end_key)
        operator = random.choice((CompareOperator.EQUAL, *CompareOperator))
        operand: int | bytes = mod_revisions.get(key, 0) if random.random() < 0.7 else random.randrange(4)
        if target is CompareTarget.VALUE:
            # Compare a counter with a value that it can actually reach.
            number = _INCREMENT_AMOUNT * random.randrange(-1, 9)
            operand = random.choice((number, b"%d" % number))
            # The other keys rarely hold integers.
            if random.random() < 0.7:
                key = self._draw_counter_key()
        elif target is CompareTarget.EXISTS:
            operand = random.randrange(2)
        # None compares a single key, and b"" a range without an upper bound.
        end = random.choice((None, None, None, b"", _SOME_KEYS_END))
        return Compare(key, target, operator, operand, end)

    def _draw_counter_key(self) -> bytes:
        return b"n%d" % self._random.randrange(2)

    def draw_key(self) -> bytes:
        return b"k%d" % self._random.randrange(self._plan.key_count)

    def _draw_unique_value(self) -> bytes:
        self._unique_counter += 1
        padding_bytes = self._random.randint(0, min(20, self._plan.max_value_bytes))
        return b"v%d:" % self._unique_counter + bytes(padding_bytes)

    def _draw_expensive_operation(self) -> Operation:
        """Return an operation on the expensive keys, whose cost may approach or exceed the work limit."""
        random = self._random
        lease = self._random.choice(self.recent_leases)
        match random.randrange(5):
            case 0 | 1:
                # Many puts.
                return Txn(compares=[], then=self._draw_expensive_puts(lease), otherwise=[])
            case 2:
                # A large range deletion.
                start = random.choice(_EXPENSIVE_KEYS)
                limit = random.choice((0, 3, 10))  # 0 means no limit
                return DeleteRange(start, _EXPENSIVE_RANGE_END, limit)
            case 3:
                # Comparisons that scan many keys.
                compares = [self._draw_expensive_compare() for _ in range(random.randint(1, 4))]
                put = Put(_EXPENSIVE_KEYS[0], self._draw_unique_value())
                return Txn(compares, [put], [Get(_EXPENSIVE_KEYS[1])])
            case _:
                # Puts that must be rolled back if the later operations exceed the work limit.
                later_operations: list[Operation] = [
                    DeleteRange(random.choice(_EXPENSIVE_KEYS), _EXPENSIVE_RANGE_END),
                    GetRange(_EXPENSIVE_KEYS[0], _EXPENSIVE_RANGE_END, random.choice((5, 100))),
                    Increment(b"n0", by=_INCREMENT_AMOUNT),
                ]
                puts = self._draw_expensive_puts(lease)[:3]
                return Txn(compares=[], then=[*puts, *random.sample(later_operations, 2)], otherwise=[])

    def _draw_expensive_puts(self, lease: int) -> list[Operation]:
        keys = self._random.sample(_EXPENSIVE_KEYS, self._random.randint(1, 12))
        shared_lease = self._random.choice((_NO_LEASE, lease))
        return [Put(key, self._draw_unique_value(), lease=shared_lease) for key in keys]

    def _draw_expensive_compare(self) -> Compare:
        """Return a range comparison that is true for every key, so that the whole range is scanned."""
        random = self._random
        targets = (CompareTarget.VERSION, 0), (CompareTarget.CREATE_REVISION, 0), (CompareTarget.VALUE, b"")
        target, operand = random.choice((*targets, (CompareTarget.REVISIONS_HASH, b"")))
        operator = CompareOperator.NOT_EQUAL if isinstance(operand, bytes) else CompareOperator.GREATER
        key = random.choice(_EXPENSIVE_KEYS)
        end = random.choice((_EXPENSIVE_RANGE_END, b""))
        return Compare(key, target, operator, operand, end)
