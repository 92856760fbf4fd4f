"""Data structures of the reference model (``model.py``): key history, idempotency results and work budgets.

The key history is never compacted, so a node can be compared with the model at any earlier revision.

A *row* is the encoded form of a key's version: a header, an optional lease id, and the value. Costs and
budgets are measured in *steps*, an abstract unit of work.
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

# The cost of returning or removing a row.
ROW_COST = ROW_VISIT_COST + ROW_FETCH_COST

# The sizes of a row's header and of its lease id.
_HEADER_BYTES = 28
_LEASE_BYTES = 8
_KIB = 1024

# Set in the last header field of a row that has a lease.
LEASED_FLAG = 1 << 31

# Sentinel for the result of a command whose client has released the idempotency key, and so won't retry.
RELEASED: Final = object()


class KeyVersion(NamedTuple):
    """One version of a key. ``modified`` and ``created`` are revisions.

    If the key doesn't exist, ``value`` is None and all other fields are 0.
    """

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
        # ``changes[r - 1]`` maps each key that revision r changed to its versions (before, after).
        self.changes: list[dict[bytes, tuple[KeyVersion, KeyVersion]]] = []
        # A running CRC of all changes, which must equal the real state machine's checksum.
        self.checksum = 0
        self.current: dict[bytes, KeyVersion] = {}
        # Each key's versions, oldest first. A deletion is a version with a revision, but no value.
        self._history: dict[bytes, list[KeyVersion]] = {}

    @property
    def revision(self) -> int:
        return len(self.changes)

    def version_at(self, key: bytes, revision: int) -> KeyVersion:
        """Return the version of ``key`` at ``revision``, or ``ABSENT`` if the key didn't exist then."""
        history = self._history.get(key, [])
        position = bisect_right(history, revision, key=lambda version: version.modified)
        latest = history[position - 1] if position else ABSENT
        return ABSENT if latest.value is None else latest

    def versions_at(self, revision: int) -> dict[bytes, KeyVersion]:
        """Return the versions of all keys that existed at ``revision``, sorted by key."""
        versions = ((key, self.version_at(key, revision)) for key in sorted(self._history))
        return {key: version for key, version in versions if version.value is not None}

    def changes_between(self, after: int, upto: int) -> Iterator[KeyChange]:
        """Yield the changes of the revisions from ``after`` (exclusive) to ``upto`` (inclusive)."""
        for revision in range(after + 1, upto + 1):
            for key, (old, new) in self.changes[revision - 1].items():
                yield revision, key, old, new

    def apply_changes(self, pending: Mapping[bytes, KeyVersion]) -> None:
        """Apply the ``pending`` changes as the next revision."""
        change: dict[bytes, tuple[KeyVersion, KeyVersion]] = {}
        self.changes.append(change)
        for key, after in pending.items():
            before = self.current.pop(key, ABSENT)
            if after.value is not None:
                self.current[key] = after
            if after != before:
                change[key] = before, after
                self._history.setdefault(key, []).append(after._replace(modified=self.revision))
                self.checksum = self._add_to_checksum(self.checksum, key, after)

    def _add_to_checksum(self, checksum: int, key: bytes, new: KeyVersion) -> int:
        if new.value is None:
            return crc32(key, checksum ^ self.revision)
        lease = pack("<Q", new.lease) if new.lease else b""
        row = pack("<QQQI", new.created, new.modified, new.version, LEASED_FLAG if lease else 0) + lease
        return crc32(row + new.value, crc32(key, checksum))


class ClientResults(NamedTuple):
    """The stored results of a client that uses numbered idempotency keys: (client id, sequence number)."""

    # The cluster time of the client's latest command.
    used_ms: int
    # The low watermark: the client has released all lower sequence numbers, and won't retry them.
    low: int
    results: Mapping[int, tuple[int, bytes, Any]]  # sequence number -> (time, fingerprint, result)


class IdempotencyModel:
    """Stored results by idempotency key. Expiry isn't modeled, as no run lasts an hour of cluster time.

    ``Once`` wraps a command with a string key, and ``OnceForClient`` wraps a command with a numbered key.
    Each result is stored with its request's fingerprint, a hash that reveals the reuse of a key for another
    request.
    """

    def __init__(self) -> None:
        self.idempotency_keys: list[tuple[str, int, bytes, Any]] = []  # (name, time, fingerprint, result)

        # Copy-on-write, because ``ModelSummary`` objects share this dict.
        self.clients: dict[str, ClientResults] = {}

    def resolve_scoped_key(self, command: Once | OnceForClient, user: str) -> str:
        """Return the user-scoped name under which the command's idempotency key or client id is stored.

        Each user has a separate namespace, but a name without a user matches the same name of any user.
        """
        if isinstance(command, Once):
            names = [name for name, _, _, _ in self.idempotency_keys]
            key = command.idempotency_key
        else:
            names = list(self.clients)
            key = command.client
        exact_name = f"{user}\n{key}" if user else key
        matches = sorted(name for name in names if name == key or (not user and name.endswith(f"\n{key}")))
        # The exact name takes precedence over other matches, and is also the name for a new key.
        return matches[0] if matches and exact_name not in names else exact_name

    def lookup_result(self, name: str, command: Once | OnceForClient, time_ms: int) -> Any:
        """Return the (fingerprint, result) stored for the command's idempotency key, or None if it is new.

        For a numbered key, first discard the results that the client has released, and return ``RELEASED`` if
        the command's own key was released.
        """
        if isinstance(command, Once):
            for stored_name, _, fingerprint, result in self.idempotency_keys:
                if stored_name == name:
                    return fingerprint, result
            return None
        seq = command.seq
        low = command.low
        if name not in self.clients:
            return None
        low = max(low, self.clients[name].low)
        results = {number: result for number, result in self.clients[name].results.items() if number >= low}
        self.clients = {**self.clients, name: ClientResults(time_ms, low, results)}
        if seq < low:
            return RELEASED
        if seq not in results:
            return None
        _, fingerprint, result = results[seq]
        return fingerprint, result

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
    """The work budget of one command, measured in steps.

    The model shares the cost constants of ``state_machine/commands/cost.py``, but implements the rules
    independently, here and in ``model.py``:

    - Each operation, comparison and lease grant has a fixed cost. A range has a fixed cost, plus one step per
      8 keys that its transaction has changed, plus a cost per row that it visits or returns. Reading and
      writing are charged per full KiB. Costs that don't depend on the store's contents are charged before the
      operation starts.
    - Single puts and deletes are free, and so is a read of less than a KiB in a batch. A batch is also
      charged the cost of a plain put for each of its commands.
    - Each log entry carries a work limit. A command that exceeds it changes nothing. A range that exceeds the
      limit consumes the remaining budget.
    - An entry revokes expired leases until it has used an eighth of the limit. Once it has used more than a
      quarter, further commands are postponed, except for free commands and lease renewals. For these two
      thresholds, the limit is capped at ``SHORT_WORK``, the steps that take about 10 ms.
    """

    def __init__(self, steps: float) -> None:
        self.remaining = steps

    def spend(self, steps: int) -> None:
        if steps > self.remaining:
            raise ModelBudgetExceeded
        self.remaining -= steps

    def spend_or_exhaust(self, steps: int) -> None:
        """Charge ``steps`` like ``spend``, but if the budget is insufficient, empty it before raising."""
        if steps > self.remaining:
            self.remaining = 0
        self.spend(steps)

    def spend_on_deletion(self, leases: Sequence[int], *, is_page: bool) -> int:
        """Charge for deleting the rows of a range, and return the number of rows to delete.

        ``leases`` holds each row's lease id, or 0. A paginated delete (``is_page``) is halved until the
        budget also covers the extra cost of its leased rows.
        """
        costs = [ROW_COST + ROW_DELETE_COST + (GRANT_COST if lease else 0) for lease in leases]
        # Too expensive even without leases. With an empty budget, the charge below fails despite any halving.
        if (ROW_COST + ROW_DELETE_COST) * len(costs) > self.remaining:
            self.remaining = 0
        while is_page and len(costs) > 1 and sum(costs) > self.remaining:
            costs = costs[: len(costs) // 2]
        self.spend_or_exhaust(sum(costs))
        return len(costs)


def compute_read_cost(rows: Sequence[KeyVersion]) -> int:
    """Return the total encoded size of ``rows`` in full KiB, each of which costs one step."""
    values = [(row.value, _LEASE_BYTES if row.lease else 0) for row in rows if row.value is not None]
    return sum(_HEADER_BYTES + lease_bytes + len(value) for value, lease_bytes in values) // _KIB


def count_full_kib(value: bytes) -> int:
    """Return the size of ``value`` in full KiB, each of which costs ``WRITE_KIB_COST`` steps."""
    return len(value) // _KIB


def is_budget_exempt(command: Command) -> TypeGuard[Put | Delete]:
    """Return whether ``command`` is free: a delete, or a put without a lease or TTL."""
    return isinstance(command, Delete) or (isinstance(command, Put) and command.lease == command.ttl_ms == 0)
