"""Idempotency keys that clients add to all of their writes automatically. They have their own space limit,
and are released as soon as the client has the response.

Such a key has the client's random id, a sequence number, and the lowest one that isn't settled:
``client:ID:SEQ:LOW``. Writes below ``LOW`` were answered or given up. Their results are discarded, and a
delayed copy of one of them is rejected, however late it arrives.

A client that has written nothing for ``RETENTION_MS`` of cluster time is forgotten, so it must not retry a write
for longer than that. ``MAX_RETRY_MS`` leaves a margin for requests in flight.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from math import inf
from typing import Any, NamedTuple

import msgpack

from raftkv.state_machine.commands.commands import (
    MAX_SEQ_WINDOW,
    Once,
    OnceForClient,
    UserCommand,
    is_seq_in_window,
)
from raftkv.state_machine.commands.results import RejectionCode, RejectionReason
from raftkv.state_machine.idempotency.keys import parse_user, resolve_scoped_key
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.fair_share import FairShareQuota, format_share_exhausted

RETENTION_MS = 600_000
MAX_RETRY_MS = RETENTION_MS // 2
MAX_CLIENTS = 50_000
# The stored results of all clients together may take at most this many bytes.
MAX_BYTES = 32 << 20
# One call of ``_evict_idle_clients`` removes at most this many clients.
_EVICTION_BATCH_SIZE = 100
# The stored result of a plain put or delete is smaller than this.
_MAX_PLAIN_RESULT_BYTES = 300

_HEX = frozenset("0123456789abcdef")
_MAX_DIGITS = 15

MAX_SEQ: int = 10**_MAX_DIGITS - 1
"""The highest sequence number. A client may skip numbers."""


class NumberedKey(NamedTuple):
    """An idempotency key that a client has generated."""

    # The client's id. In the table, this is its name, which includes the user (see ``keys.py``).
    client: str
    seq: int
    # Every write below this number is settled. 0 < low <= seq < low + MAX_SPAN.
    low_watermark: int


def format_numbered_key(client: str, seq: int, low: int) -> str:
    return f"client:{client}:{seq}:{low}"


def parse_numbered_key(key: str) -> NumberedKey | None:
    """Parses a key that a client has generated. Returns None if ``key`` was set by a user."""
    if not key.startswith("client:"):
        return None
    match key.split(":"):
        case [_, client, seq, low] if len(client) == 32 and _HEX.issuperset(client):
            found = NumberedKey(client, _parse_number(seq), _parse_number(low))
            return found if is_seq_in_window(found.seq, found.low_watermark) else None
        case _:
            return None


def make_idempotent(key: str, fingerprint: bytes, command: UserCommand) -> Once | OnceForClient:
    """Wraps ``command`` to be applied only once for the idempotency ``key`` of a user or a client."""
    if (by_client := parse_numbered_key(key)) is None:
        return Once(key, fingerprint, command)
    return OnceForClient(*by_client, fingerprint, command)


def _parse_number(text: str) -> int:
    """Parses a decimal number. Returns 0 if ``text`` isn't one."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS else 0


class ClientRow(NamedTuple):
    """A client's entry in a snapshot."""

    client: str
    last_used_ms: int
    low_watermark: int
    # The results with their sequence numbers, in the order in which the writes were applied.
    results: tuple[tuple[int, StoredResult], ...]


class _ClientSession:
    __slots__ = ("last_used_ms", "low_watermark", "results", "user")

    def __init__(self, user: str, used_ms: int, low: int) -> None:
        self.user = user
        self.last_used_ms = used_ms
        self.low_watermark = low
        self.results: dict[int, StoredResult] = {}


class NumberedKeyTable:
    """The results of unsettled writes by client. The client that has been idle the longest is first."""

    def __init__(self) -> None:
        self._clients: OrderedDict[str, _ClientSession] = OrderedDict()
        self._clients_by_user = FairShareQuota()
        self._bytes_by_user = FairShareQuota()

    def __len__(self) -> int:
        return len(self._clients)

    def scope_key(self, user: str, key: NumberedKey) -> NumberedKey:
        """Returns ``key`` with the client's name instead of its id, as the other methods take it."""
        return NumberedKey(
            resolve_scoped_key(self._clients, self._clients_by_user, user, key.client),
            key.seq,
            key.low_watermark,
        )

    def get(self, key: NumberedKey) -> StoredResult | None:
        known = self._clients.get(key.client)
        return None if known is None else known.results.get(key.seq)

    def look_up(self, key: NumberedKey, time_ms: int) -> StoredResult | RejectionReason | None:
        """Like ``IdempotencyTable.look_up``, and discards the results that ``key`` declares as settled."""
        self._evict_idle_clients(time_ms)
        known = self._clients.get(key.client)
        if known is not None:
            known.last_used_ms = time_ms
            self._clients.move_to_end(key.client)
            self._advance_low_watermark(known, key.low_watermark)
            if key.seq < known.low_watermark:
                detail = "this copy of the write was not applied: its client has already given it up"
                return RejectionReason(RejectionCode.KEY_RELEASED, detail)
            if key.seq in known.results:
                return known.results[key.seq]
        user = parse_user(key.client)
        if self._bytes_by_user.has_capacity(user, MAX_BYTES) and (
            known or self._clients_by_user.has_capacity(user, MAX_CLIENTS)
        ):
            return None
        why = f": {format_share_exhausted(user, 'space for them')}" if self._clients_by_user[user] else ""
        detail = f"too many clients are writing, or have written in the last minutes{why}; try again later"
        return RejectionReason(RejectionCode.TOO_MANY_CLIENTS, detail)

    def select_new_writes(
        self, name: str, writes: Iterable[OnceForClient], time_ms: int
    ) -> list[OnceForClient]:
        """Looks up several plain ``writes`` of the client ``name`` at once, and returns the first ones that
        are new.

        It stops at a write that wouldn't be new, or wouldn't have room, if the earlier writes were already
        added. Apply the returned writes, and then call ``add_new_results``.
        """
        self._evict_idle_clients(time_ms)
        new: dict[int, OnceForClient] = {}
        if (known := self._clients.get(name)) is None:
            return []

        # While the table is at most half full, every user has room.
        most = max(0, MAX_BYTES // 2 - self._bytes_by_user.total) // _MAX_PLAIN_RESULT_BYTES
        low = known.low_watermark
        first_seq = inf
        for write in islice(writes, most):
            seq = write.seq
            first_seq = min(first_seq, seq)
            if first_seq < low or first_seq < write.low or seq in new or seq in known.results:
                break
            low = max(low, write.low)
            new[seq] = write
        if new:
            known.last_used_ms = time_ms
            self._clients.move_to_end(name)
            self._advance_low_watermark(known, low)
        return list(new.values())

    def add_new_results(self, name: str, outcomes: Mapping[int, StoredResult]) -> None:
        """Store the results of the writes that ``select_new_writes`` has returned, by sequence number."""
        known = self._clients[name]
        known.results.update(outcomes)
        self._bytes_by_user.add(known.user, sum([each.size_bytes for each in outcomes.values()]))

    def _advance_low_watermark(self, known: _ClientSession, low: int) -> None:
        if low <= known.low_watermark:
            return
        if low - known.low_watermark <= len(known.results):
            settled = [seq for seq in range(known.low_watermark, low) if seq in known.results]
        else:
            settled = [seq for seq in known.results if seq < low]
        self._bytes_by_user.add(known.user, -sum([known.results.pop(seq).size_bytes for seq in settled]))
        known.low_watermark = low

    def add(self, key: NumberedKey, outcome: StoredResult) -> None:
        """Store the result of a write, like ``IdempotencyTable.add``. ``key`` must have been looked up
        before.
        """
        self._store_result(
            self._get_or_create_client(key.client, outcome.time_ms, key.low_watermark), key.seq, outcome
        )

    def _get_or_create_client(self, name: str, used_ms: int, low: int) -> _ClientSession:
        """Returns the entry of a client. If there is none, it is created with ``used_ms`` and ``low``."""
        known = self._clients.get(name)
        if known is None:
            known = self._clients[name] = _ClientSession(parse_user(name), used_ms, low)
            self._clients_by_user.add(known.user, 1)
        return known

    def _store_result(self, client: _ClientSession, seq: int, outcome: StoredResult) -> None:
        if (known := client.results.get(seq)) is not None:
            self._bytes_by_user.add(client.user, -known.size_bytes)
            outcome = known.merge(outcome)
        client.results[seq] = outcome
        self._bytes_by_user.add(client.user, outcome.size_bytes)

    def _evict_idle_clients(self, time_ms: int) -> None:
        """Remove clients that have been idle for too long, a few at a time."""
        for _ in range(_EVICTION_BATCH_SIZE):
            client = next(iter(self._clients.values()), None)
            if client is None or client.last_used_ms + RETENTION_MS > time_ms:
                return
            self._clients.popitem(last=False)
            self._clients_by_user.add(client.user, -1)
            self._bytes_by_user.add(
                client.user, -sum(outcome.size_bytes for outcome in client.results.values())
            )

    def export_rows(self) -> list[ClientRow]:
        """A copy of all entries, in order."""
        return [
            ClientRow(name, known.last_used_ms, known.low_watermark, tuple(known.results.items()))
            for name, known in self._clients.items()
        ]

    def restore_row(self, row: ClientRow) -> None:
        """Add a row that ``export_rows`` has returned, in the same order. Raises ValueError if it is invalid."""
        if row.client in self._clients or row.low_watermark < 1 or row.last_used_ms < 0:
            raise ValueError("a client entry has invalid numbers")
        known = self._get_or_create_client(row.client, row.last_used_ms, row.low_watermark)
        for seq, outcome in row.results:
            if seq in known.results or not row.low_watermark <= seq:
                raise ValueError("a client entry has invalid writes")
            self._store_result(known, seq, outcome)

    def merge(self, row: ClientRow) -> None:
        """Add a client's entry from another group, as just used. The client may have written here, too."""
        known = self._get_or_create_client(row.client, row.last_used_ms, row.low_watermark)
        known.last_used_ms = row.last_used_ms
        self._clients.move_to_end(row.client)
        self._advance_low_watermark(known, row.low_watermark)
        for seq, outcome in row.results:
            if seq >= known.low_watermark:
                self._store_result(known, seq, outcome)


def pack_client(row: ClientRow) -> tuple[str, int, int, bytes]:
    """Returns ``row`` as it is stored in a snapshot."""
    outcomes = [value for seq, outcome in row.results for value in (seq, *outcome)]
    return row.client, row.last_used_ms, row.low_watermark, msgpack.packb(outcomes)


def unpack_client(values: Sequence[Any]) -> ClientRow:
    """The inverse of ``pack_client``. Raises ValueError."""
    match values:
        case [str(client), int(used_ms), int(low), bytes(packed)] if type(used_ms) is type(low) is int:
            pass
        case _:
            raise ValueError("not a client entry")
    try:
        flat = iter(msgpack.unpackb(packed, max_array_len=4 * MAX_SEQ_WINDOW, max_map_len=0, max_ext_len=0))
        rows = [_decode_stored_result(each) for each in zip(flat, flat, flat, flat, strict=True)]
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"a client entry can't be decoded: {error}") from None
    return ClientRow(client, used_ms, low, tuple(rows))


def _decode_stored_result(values: tuple[Any, ...]) -> tuple[int, StoredResult]:
    match values:
        case [int(seq), int(time_ms), bytes(fingerprint), bytes(result)] if type(seq) is type(time_ms) is int:
            return seq, StoredResult(time_ms, fingerprint, result).validate()
        case _:
            raise ValueError("not the stored result of a write")
