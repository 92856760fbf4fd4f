"""One page of a rollback: a conditional write for each key that differs from what it was.

It keeps no state. A key that already is what it should be needs no write, so any page may be repeated.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from raftkv.api.http.cursors import Cursor
from raftkv.api.http.documents import Document, Natural
from raftkv.api.http.request import Request
from raftkv.api.rest.batches import apply_operations
from raftkv.api.rest.operations import Comparison, DeleteFields, OneOperation, PutFields, Transaction
from raftkv.api.sharding.forwarding import Attempts
from raftkv.api.sharding.history import HistoryRange
from raftkv.database.history.merging import KeyStates, Then, is_same
from raftkv.database.history.moments import Moment
from raftkv.database.history.reading import MAX_KEYS
from raftkv.database.terraform import is_lock_key
from raftkv.errors import Outcome, RaftkvError, TimedOut
from raftkv.kv.commands.operations import DeleteRange
from raftkv.kv.commands.results import TxnResult
from raftkv.kv.store.row import Item, client_key

_PAGE_KEYS = MAX_KEYS // 2
_PAGE_BYTES = 2 << 20
_OPERATION_BYTES = 120  # without its keys and its value

Reason = Literal["changed", "gone", "leased"]


class SkippedKey(Document):
    """`changed`: after `unchanged_since`. `gone`: its version is no longer kept. `leased`: it had or has a
    lease, or is a lock.
    """

    key: bytes
    reason: Reason


class RolledBack(Document):
    """The numbers of keys that have their old value again, and that were deleted. They include keys that an
    earlier attempt has rolled back.
    """

    restored: Natural
    deleted: Natural
    skipped: list[SkippedKey]
    cursor: str | None


def is_reversible(key: bytes, before: Item | None, after: Item | None) -> bool:
    """What belongs to a lease or a lock is never revived, nor taken from its holder."""
    return not (is_lock_key(key) or any(each.lease for each in (before, after) if each))


async def roll_back(
    request: Request, keys: tuple[bytes, bytes | None], moments: Sequence[Moment], cursor: Cursor | None
) -> RolledBack:
    """``moments``: the one to return to, and that of the preview."""
    request.database.authorize(DeleteRange(*keys))  # before any key is written
    history, done = HistoryRange(request, keys, moments, cursor), RolledBack(0, 0, [], None)
    pending: list[KeyStates] = []
    size_bytes, max_bytes = 0, min(_PAGE_BYTES, request.limits.max_request_bytes // 2)
    async for each in history.changed(_PAGE_KEYS):
        target = each.then[0].item
        more_bytes = _OPERATION_BYTES + 2 * len(each.key) + (len(target.value) if target else 0)
        is_full = bool(pending) and size_bytes + more_bytes > max_bytes
        if is_full or len(pending) + len(done.skipped) + done.restored + done.deleted == _PAGE_KEYS:
            history.stop_before(each.key)
            break
        if not _settle(each, done):
            pending.append(each)
            size_bytes += more_bytes
    done.cursor = history.cursor
    try:
        await _write(request, pending, history.moments, done)
    except RaftkvError as error:
        if done.restored or done.deleted:
            error.outcome = Outcome.UNKNOWN
        raise
    return done


async def _write(
    request: Request, pending: list[KeyStates], moments: Sequence[Moment], done: RolledBack
) -> None:
    attempts = Attempts(request.deadline)
    # What was stored once may be stored again: etcd's API accepts larger values.
    limits = replace(
        request.limits, max_value_bytes=max(request.limits.max_request_bytes, request.limits.max_value_bytes)
    )
    while pending:
        result, _ = await apply_operations(request, [_operation(each) for each in pending], None, limits)
        failed = []
        for each, outcome in zip(pending, result.results or [None] * len(pending), strict=True):
            if isinstance(outcome, TxnResult) and outcome.succeeded:
                _count(each, done)
            else:
                failed.append(each.key)
        # NB: the condition also fails if this very write was applied before, and its response was lost.
        pending = [each for each in await _read_again(request, failed, moments) if not _settle(each, done)]
        if pending and not await attempts.maybe_pause():
            raise TimedOut("some keys could not be written in time: repeat it", outcome=Outcome.UNKNOWN)


async def _read_again(request: Request, keys: Sequence[bytes], moments: Sequence[Moment]) -> list[KeyStates]:
    found: list[KeyStates] = []
    left = sorted(keys)
    while left:
        history, wanted = HistoryRange(request, (left[0], left[-1] + b"\0"), moments), set(left)
        found += [each for each in await history.next_keys(MAX_KEYS, changed_only=True) if each.key in wanted]
        left = [key for key in left if history.rest is not None and key >= history.rest]
    # The prefix of a key may have given way meanwhile. Its keys are then no longer named.
    unnamed = set(keys) - {each.key for each in found}
    return found + [KeyStates(key, None, [Then(None, is_gone=True)] * 2) for key in sorted(unnamed)]


def _settle(states: KeyStates, done: RolledBack) -> bool:
    """Add a key to ``done``, unless it needs a write. Returns False then."""
    key, now, (target, previewed) = states
    if target.is_gone or previewed.is_gone:
        may_matter = target.may_be_permanent or previewed.may_be_permanent
        done.skipped.append(SkippedKey(client_key(key), "gone" if may_matter else "leased"))
    elif is_same(target.item, previewed.item):
        pass
    elif not is_reversible(key, target.item, previewed.item):
        done.skipped.append(SkippedKey(client_key(key), "leased"))
    elif previewed.change is None:
        return False
    elif is_same(target.item, now):
        _count(states, done)
    else:
        done.skipped.append(SkippedKey(client_key(key), "changed"))
    return True


def _count(states: KeyStates, done: RolledBack) -> None:
    if states.then[0].item is None:
        done.deleted += 1
    else:
        done.restored += 1


def _operation(states: KeyStates) -> OneOperation:
    key, now, ((target, *_), _) = states
    key = client_key(key)
    unchanged = Comparison(key=key, target="mod_revision", value=now.mod_revision if now else 0)
    write = OneOperation(delete=DeleteFields(key=key))
    if target is not None:
        write = OneOperation(put=PutFields(key=key, value=target.value, content_type=target.content_type))
    return OneOperation(txn=Transaction([unchanged], [write]))
