"""The parts of the simulator's model (``model.py``): the keys at each revision, the results of commands with
idempotency keys, and work budgets. Nothing is ever deleted, so any earlier state can be compared.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from struct import pack
from typing import Any, Final, NamedTuple, TypeGuard
from zlib import crc32

from raftkv.state_machine.commands.commands import Command, Once, OnceForClient
from raftkv.state_machine.commands.cost import GRANT_COST, ROW_DELETE_COST, ROW_FETCH_COST, ROW_VISIT_COST
from raftkv.state_machine.commands.operations import Delete, Put

# This is the cost of a row that is returned or removed.
ROW_COST = ROW_VISIT_COST + ROW_FETCH_COST
_HEADER_BYTES = 28
_LEASE_BYTES = 8
_STEP_BYTES = 1024

# This bit is set in an encoded row that has a lease.
LEASED_FLAG = 1 << 31

# This stands for the result of a command that the client has announced not to repeat.
RELEASED: Final = object()


class KeyVersion(NamedTuple):
    """The state of a key since a revision. If the key doesn't exist, ``value`` is None and the rest is 0."""

    modified: int
    value: bytes | None
    created: int
    version: int
    lease: int


ABSENT = KeyVersion(0, None, 0, 0, 0)

KeyChange = tuple[int, bytes, KeyVersion, KeyVersion]
"""A change of a key: (revision, key, before, after)."""


class KeyHistory:
    """The versions of all keys at every revision."""

    def __init__(self) -> None:
        # Item r - 1 has the keys that revision r changed, with their versions before and after.
        self.changes: list[dict[bytes, tuple[KeyVersion, KeyVersion]]] = []
        self.checksum = 0
        self.current: dict[bytes, KeyVersion] = {}
        self._history: dict[bytes, list[KeyVersion]] = {}

    @property
    def revision(self) -> int:
        return len(self.changes)

    def version_at(self, key: bytes, revision: int) -> KeyVersion:
        history = self._history.get(key, [])
        position = bisect_right(history, revision, key=lambda version: version.modified)
        found = history[position - 1] if position else ABSENT
        return ABSENT if found.value is None else found

    def versions_at(self, revision: int) -> dict[bytes, KeyVersion]:
        """Returns all keys that existed at ``revision``, in order."""
        found = ((key, self.version_at(key, revision)) for key in sorted(self._history))
        return {key: version for key, version in found if version.value is not None}

    def changes_between(self, after: int, upto: int) -> Iterator[KeyChange]:
        for revision in range(after + 1, upto + 1):
            for key, (before, then) in self.changes[revision - 1].items():
                yield revision, key, before, then

    def apply_changes(self, pending: Mapping[bytes, KeyVersion]) -> None:
        """Applies the ``pending`` changes as the next revision."""
        change: dict[bytes, tuple[KeyVersion, KeyVersion]] = {}
        self.changes.append(change)
        for key, then in pending.items():
            before = self.current.pop(key, ABSENT)
            if then.value is not None:
                self.current[key] = then
            if then != before:
                change[key] = before, then
                self._history.setdefault(key, []).append(then._replace(modified=self.revision))
                self.checksum = self._add_to_checksum(self.checksum, key, then)

    def _add_to_checksum(self, checksum: int, key: bytes, then: KeyVersion) -> int:
        if then.value is None:
            return crc32(key, checksum ^ self.revision)
        lease = pack("<Q", then.lease) if then.lease else b""
        row = pack("<QQQI", then.created, then.modified, then.version, LEASED_FLAG if lease else 0) + lease
        return crc32(row + then.value, crc32(key, checksum))


class ClientResults(NamedTuple):
    """The results for a client that numbers its writes."""

    used_ms: int
    low: int
    results: Mapping[int, tuple[int, bytes, Any]]  # number -> (time, fingerprint, result)


class IdempotencyModel:
    """Results by idempotency key. None expire, as no simulation lasts an hour of cluster time."""

    def __init__(self) -> None:
        self.idempotency_keys: list[tuple[str, int, bytes, Any]] = []  # (name, time, fingerprint, result)

        # NB: Summaries share this dict, so it is copied before each change.
        self.clients: dict[str, ClientResults] = {}

    def resolve_scoped_key(self, command: Once | OnceForClient, user: str) -> str:
        """Returns the name under which the result for the command's idempotency key or client is stored.

        Users don't share names with each other, but a name without a user matches that of any user.
        """
        if isinstance(command, Once):
            names = [each[0] for each in self.idempotency_keys]
            key = command.idempotency_key
        else:
            names = list(self.clients)
            key = command.client
        own = f"{user}\n{key}" if user else key
        same = sorted(name for name in names if name == key or (not user and name.endswith(f"\n{key}")))
        return same[0] if same and own not in names else own

    def lookup_result(self, name: str, command: Once | OnceForClient, time_ms: int) -> Any:
        """Returns (fingerprint, result) of the earlier command with the same key, None, or ``RELEASED``."""
        if isinstance(command, Once):
            return next((known[2:] for known in self.idempotency_keys if known[0] == name), None)
        seq = command.seq
        low = command.low
        if name not in self.clients:
            return None
        low = max(low, self.clients[name].low)
        results = {number: result for number, result in self.clients[name].results.items() if number >= low}
        self.clients = {**self.clients, name: ClientResults(time_ms, low, results)}
        return RELEASED if seq < low else results[seq][1:] if seq in results else None

    def store_result(self, name: str, command: Once | OnceForClient, time_ms: int, result: Any) -> None:
        if isinstance(command, Once):
            self.idempotency_keys.append((name, time_ms, command.fingerprint, result))
            return
        seq = command.seq
        low = command.low
        fingerprint = command.fingerprint
        client = self.clients.get(name, ClientResults(time_ms, low, {}))
        results = {**client.results, seq: (time_ms, fingerprint, result)}
        self.clients = {**self.clients, name: client._replace(results=results)}


class ModelBudgetExceeded(Exception):
    pass


class ModelWorkBudget:
    """The work budget of a command. It shares the prices with ``state_machine/commands/cost.py``, but not the code:

    - Each operation, comparison and lease grant has a price. A range has a fixed price, plus one for every 8
      keys that its transaction has changed, plus one for each row that it visits or returns. Reading or
      writing a full KiB costs a step.
      An operation pays all that doesn't depend on the store before it begins.
    - Single puts and deletes are free, and so is a read of less than a KiB in a batch. A batch also costs the
      price of a plain put for each of its commands.
    - A command that exceeds the limit of its entry changes nothing. A range that exceeds it uses up the rest.
    - An entry ends leases until an eighth of the limit is used. Once it has cost more than a quarter, further
      commands that aren't free are postponed, except renewals. For this, the limit is ``SHORT_WORK`` at most.
    """

    def __init__(self, steps: float) -> None:
        self.remaining = steps

    def spend(self, steps: int) -> None:
        if steps > self.remaining:
            raise ModelBudgetExceeded
        self.remaining -= steps

    def spend_on_rows(self, steps: int) -> None:
        if steps > self.remaining:
            self.remaining = 0
        self.spend(steps)

    def spend_on_deletion(self, leases: Sequence[int], *, is_page: bool) -> int:
        """Pays for deleting the rows of a range, given their leases, and returns how many are deleted.

        A page is halved until the budget is enough for its leases.
        """
        prices = [ROW_COST + ROW_DELETE_COST + GRANT_COST * bool(lease) for lease in leases]
        if (ROW_COST + ROW_DELETE_COST) * len(prices) > self.remaining:
            self.remaining = 0
        while is_page and len(prices) > 1 and sum(prices) > self.remaining:
            prices = prices[: len(prices) // 2]
        self.spend_on_rows(sum(prices))
        return len(prices)


def compute_read_cost(rows: Sequence[KeyVersion]) -> int:
    values = [(row.value, _LEASE_BYTES * bool(row.lease)) for row in rows if row.value is not None]
    return sum(_HEADER_BYTES + lease_bytes + len(value) for value, lease_bytes in values) // _STEP_BYTES


def compute_write_cost(value: bytes) -> int:
    return len(value) // _STEP_BYTES


def is_budget_exempt(command: Command) -> TypeGuard[Put | Delete]:
    """Whether ``command`` is a put without a lease, or a delete."""
    return isinstance(command, Delete) or (isinstance(command, Put) and command.lease == command.ttl_ms == 0)
