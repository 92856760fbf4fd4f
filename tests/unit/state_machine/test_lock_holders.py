"""Tests for which entries hold a lock, over all short queues of writers, readers and semaphore permits."""

from itertools import product

from raftkv.state_machine.store.locks import (
    EXCLUSIVE,
    LOCK,
    SHARED,
    LockEntry,
    LockId,
    count_holders,
    find_blockers,
)


def may_hold_together(limits: list[int]) -> bool:
    if EXCLUSIVE in limits:
        return len(limits) == 1
    if SHARED in limits:
        return set(limits) == {SHARED}
    return all(earlier < limit for earlier, limit in enumerate(limits))


def test_lock_request_is_granted_if_compatible_with_earlier_requests_and_otherwise_blocked() -> None:
    for limits in product((EXCLUSIVE, SHARED, 1, 2, 4), repeat=4):
        *earlier, last = (
            LockEntry(LockId(LOCK, b"name").entry_key(b"%d" % token, limit), token, token, token, b"")
            for token, limit in enumerate(limits)
        )
        holds = may_hold_together(list(limits))
        assert (count_holders([*earlier, last]) == len(limits)) == holds
        blockers = find_blockers(last.mode, earlier)
        assert bool(blockers) != holds
        assert may_hold_together([entry.mode for entry in (*blockers, last)]) == holds
