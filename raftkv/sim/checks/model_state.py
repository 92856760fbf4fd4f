"""The state of the reference model (``model.py``): key history, idempotency results and work budgets."""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from struct import pack
from typing import Any, NamedTuple, TypeGuard
from zlib import crc32

from raftkv.state_machine.commands.commands import Command, IdempotentCommand, SequencedCommand
from raftkv.state_machine.commands.cost import (
    LEASE_GRANT_COST,
    ROW_DELETE_COST,
    ROW_FETCH_COST,
    ROW_VISIT_COST,
)
from raftkv.state_machine.commands.operations import Delete, Put

# The cost of returning or removing a row.
ROW_VISIT_AND_FETCH_COST = ROW_VISIT_COST + ROW_FETCH_COST

# The real store encodes a key's version as a row: a header, an optional lease id, and the value.
_HEADER_BYTES = 28
_LEASE_BYTES = 8
_KIB = 1024

# Set in the last header field of a row that has a lease.
LEASED_FLAG = 1 << 31


class ModelKeyState(NamedTuple):
    """One version of a key. If the key doesn't exist, ``value`` is None and all other fields are 0."""

    mod_revision: int
    value: bytes | None
    create_revision: int
    version: int  # the number of revisions that have written the key since its creation
    lease: int  # the lease id, or 0 for none


ABSENT = ModelKeyState(mod_revision=0, value=None, create_revision=0, version=0, lease=0)

KeyChange = tuple[int, bytes, ModelKeyState, ModelKeyState]
"""A change of a key: (revision, key, before, after)."""


class KeyspaceHistory:
    """The versions of all keys. It is never compacted, so nodes can be checked at any earlier revision."""

    def __init__(self) -> None:
        # ``changes[r - 1]`` maps each key that revision r changed to its versions (before, after).
        self.changes: list[dict[bytes, tuple[ModelKeyState, ModelKeyState]]] = []
        # A running CRC of all changes, which must equal the real state machine's checksum.
        self.checksum = 0
        self.current: dict[bytes, ModelKeyState] = {}
        # Each key's versions, oldest first. A deletion is a version with a revision, but no value.
        self._versions_by_key: dict[bytes, list[ModelKeyState]] = {}

    @property
    def revision(self) -> int:
        return len(self.changes)

    def version_at(self, key: bytes, revision: int) -> ModelKeyState:
        """Return the version of ``key`` at ``revision``, or ``ABSENT`` if the key didn't exist then."""
        history = self._versions_by_key.get(key, [])
        position = bisect_right(history, revision, key=lambda key_state: key_state.mod_revision)
        latest = history[position - 1] if position else ABSENT
        return ABSENT if latest.value is None else latest

    def versions_at(self, revision: int) -> dict[bytes, ModelKeyState]:
        """Return the versions of all keys that existed at ``revision``, sorted by key."""
        versions = ((key, self.version_at(key, revision)) for key in sorted(self._versions_by_key))
        return {key: key_state for key, key_state in versions if key_state.value is not None}

    def changes_between(self, after: int, upto: int) -> Iterator[KeyChange]:
        """Yield the changes of the revisions from ``after`` (exclusive) to ``upto`` (inclusive)."""
        for revision in range(after + 1, upto + 1):
            for key, (old, new) in self.changes[revision - 1].items():
                yield revision, key, old, new

    def apply_changes(self, new_versions: Mapping[bytes, ModelKeyState]) -> None:
        """Record ``new_versions`` as the next revision."""
        revision_changes: dict[bytes, tuple[ModelKeyState, ModelKeyState]] = {}
        self.changes.append(revision_changes)
        for key, after in new_versions.items():
            before = self.current.pop(key, ABSENT)
            if after.value is not None:
                self.current[key] = after
            if after != before:
                revision_changes[key] = before, after
                self._versions_by_key.setdefault(key, []).append(after._replace(mod_revision=self.revision))
                self.checksum = self._compute_next_checksum(self.checksum, key, after)

    def _compute_next_checksum(self, checksum: int, key: bytes, new: ModelKeyState) -> int:
        """Extend ``checksum`` with one change, encoded as in the real store."""
        if new.value is None:
            return crc32(key, checksum ^ self.revision)
        lease_id = pack("<Q", new.lease) if new.lease else b""
        flags = LEASED_FLAG if new.lease else 0
        header = pack("<QQQI", new.create_revision, new.mod_revision, new.version, flags)
        return crc32(header + lease_id + new.value, crc32(key, checksum))


class ModelStoredResult(NamedTuple):
    """A command's result, stored so that a retry gets the same result."""

    stored_at_ms: int  # cluster time
    # A hash of the request, which reveals the reuse of an idempotency key for another request.
    fingerprint: bytes
    result: Any


class ModelClientRecord(NamedTuple):
    """The stored results of one client's ``SequencedCommand`` requests."""

    # The cluster time of the client's latest command.
    last_used_at_ms: int
    # The client won't retry commands with lower sequence numbers.
    low_watermark: int
    results: Mapping[int, ModelStoredResult]  # by sequence number


class IdempotencyModel:
    """Stored results by idempotency key. Expiry isn't modeled, as no run lasts an hour of cluster time.

    An ``IdempotentCommand`` is identified by a string, and a ``SequencedCommand`` by a client id and a
    sequence number. Both the strings and the client ids are scoped by user (``resolve_scoped_key``).
    """

    def __init__(self) -> None:
        # The results of ``IdempotentCommand`` requests by scoped key, oldest first.
        self.results_by_key: dict[str, ModelStoredResult] = {}

        # Copy-on-write, because ``ModelStateSummary`` objects share this dict.
        self.clients: dict[str, ModelClientRecord] = {}

    def resolve_scoped_key(self, command: IdempotentCommand | SequencedCommand, user: str) -> str:
        """Return the *scoped key*: the command's string key or client id, prefixed with a user name.

        Each user has a separate namespace, so Alice's "t1" doesn't match Bob's "t1". A "t1" without a user
        matches both, whether it is the stored key or the requested one. An exact match takes precedence.
        """
        if isinstance(command, IdempotentCommand):
            stored_keys = list(self.results_by_key)
            unscoped_key = command.idempotency_key
        else:
            stored_keys = list(self.clients)
            unscoped_key = command.client
        exact_key = f"{user}\n{unscoped_key}" if user else unscoped_key
        if exact_key in stored_keys:
            return exact_key
        if user:
            return unscoped_key if unscoped_key in stored_keys else exact_key
        matching_keys = [key for key in stored_keys if key.endswith(f"\n{unscoped_key}")]
        return min(matching_keys, default=exact_key)

    def remove_user(self, user: str) -> None:
        scope = f"{user}\n"
        self.results_by_key = {
            key: each for key, each in self.results_by_key.items() if not key.startswith(scope)
        }
        self.clients = {key: each for key, each in self.clients.items() if not key.startswith(scope)}

    def advance_watermark(self, scoped_key: str, command: SequencedCommand, time_ms: int) -> None:
        """Update a known client's low watermark and last use, and discard the results below the watermark."""
        client = self.clients.get(scoped_key)
        if client is None:
            return
        low_watermark = max(command.oldest_pending_seq, client.low_watermark)
        results = {seq: stored for seq, stored in client.results.items() if seq >= low_watermark}
        self.clients = {**self.clients, scoped_key: ModelClientRecord(time_ms, low_watermark, results)}

    def is_below_watermark(self, scoped_key: str, command: SequencedCommand) -> bool:
        client = self.clients.get(scoped_key)
        return client is not None and command.seq < client.low_watermark

    def get_stored_result(
        self, scoped_key: str, command: IdempotentCommand | SequencedCommand
    ) -> ModelStoredResult | None:
        if isinstance(command, IdempotentCommand):
            return self.results_by_key.get(scoped_key)
        client = self.clients.get(scoped_key)
        return None if client is None else client.results.get(command.seq)

    def store_result(
        self, scoped_key: str, command: IdempotentCommand | SequencedCommand, time_ms: int, result: Any
    ) -> None:
        stored = ModelStoredResult(time_ms, command.fingerprint, result)
        if isinstance(command, IdempotentCommand):
            self.results_by_key[scoped_key] = stored
            return
        new_client = ModelClientRecord(time_ms, low_watermark=command.oldest_pending_seq, results={})
        client = self.clients.get(scoped_key, new_client)
        results = {**client.results, command.seq: stored}
        self.clients = {**self.clients, scoped_key: client._replace(results=results)}


class ModelBudgetExceeded(Exception):
    pass


class ModelWorkBudget:
    """The work budget of one command, in abstract units of work (steps).

    The model shares the cost constants of ``state_machine/commands/cost.py``, but implements the rules
    independently, here and in ``model.py``:

    - The budget starts at the work limit that the log entry carries. A command that exceeds it changes
      nothing. The commands in a ``BatchCommand`` share one budget, but succeed or fail separately.
    - Each operation, comparison and lease grant has a fixed cost. Reading and writing are charged per full
      KiB. Costs that don't depend on the store's contents are charged before the operation starts.
    - A range has a fixed cost, plus one step per 8 keys that its transaction has changed, plus a cost per row
      that it visits or returns. If its rows exceed the budget, they use all of it up.
    - Outside a transaction, a single-key delete is exempt, and so is a put without a lease or TTL.
    - A ``BatchCommand`` costs ``PLAIN_OPERATION_COST`` per command, in addition to the commands' own costs.
      In a batch, a single-key read of less than a KiB is exempt too.
    """

    def __init__(self, remaining_steps: float) -> None:
        self.remaining_steps = remaining_steps

    def spend(self, steps: int) -> None:
        if steps > self.remaining_steps:
            raise ModelBudgetExceeded
        self.remaining_steps -= steps

    def spend_on_range_scan(self, steps: int) -> None:
        """Spend ``steps``. Unlike in ``spend``, a failure uses up the rest of the budget."""
        self._require_or_exhaust(steps)
        self.remaining_steps -= steps

    def spend_on_range_delete(self, row_leases: Sequence[int], *, is_paginated: bool) -> int:
        """Spend the cost of deleting the rows of a range, and return the number of rows to delete.

        ``row_leases`` holds each row's lease id, or 0. The budget must cover the base cost of all rows. A
        paginated delete is then halved until the budget also covers the extra cost of leases.

        For example, 10 leased rows cost 60 steps, plus 80 for their leases. With 100 steps left, the page
        shrinks to 5 rows, which cost 70. With 50 steps left, the delete fails.
        """
        base_cost = ROW_VISIT_AND_FETCH_COST + ROW_DELETE_COST
        self._require_or_exhaust(base_cost * len(row_leases))
        # Deleting a row may also remove its lease, which costs as much as granting one.
        row_costs = [base_cost + (LEASE_GRANT_COST if lease else 0) for lease in row_leases]
        while is_paginated and len(row_costs) > 1 and sum(row_costs) > self.remaining_steps:
            row_costs = row_costs[: len(row_costs) // 2]
        self.spend_on_range_scan(sum(row_costs))
        return len(row_costs)

    def _require_or_exhaust(self, steps: int) -> None:
        if steps > self.remaining_steps:
            self.remaining_steps = 0
            raise ModelBudgetExceeded


def compute_read_cost(rows: Sequence[ModelKeyState]) -> int:
    """Return the total encoded size of ``rows`` in full KiB, each of which costs one step."""
    total_bytes = 0
    for row in rows:
        if row.value is not None:
            lease_bytes = _LEASE_BYTES if row.lease else 0
            total_bytes += _HEADER_BYTES + lease_bytes + len(row.value)
    return total_bytes // _KIB


def size_in_kib(value: bytes) -> int:
    """Return the size of ``value`` in full KiB, each of which costs ``WRITE_KIB_COST`` steps."""
    return len(value) // _KIB


def is_budget_exempt(command: Command) -> TypeGuard[Put | Delete]:
    """Return whether ``command`` is free: a delete, or a put without a lease or TTL."""
    if type(command) is Put:
        return command.lease == 0 and command.ttl_ms == 0
    return isinstance(command, Delete)
