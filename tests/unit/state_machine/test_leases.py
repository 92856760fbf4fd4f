"""Tests for ``LeaseTable``: expiry across pauses, restarts and restores, snapshots, and the ID range."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.state_machine.store.lease import (
    MAX_ID,
    MIN_ID,
    NO_SHARD,
    PAUSE_OFFSET_MS,
    PAUSED_UNSHARDED_EXPIRY_MS,
    Lease,
    LeaseKind,
    LeaseTable,
)
from raftkv.state_machine.store.slices import run_to_completion

FIRST_SHARDED = 256
SHARD_OF = {MIN_ID: NO_SHARD, -1: NO_SHARD, 1: NO_SHARD, 256: 0, 257: 1, 513: 1, 769: 1, MAX_ID: 255}
KEY_TTL_IDS = {1, 257, 769}
KIND_OF = {
    **dict.fromkeys(SHARD_OF, LeaseKind.EXPLICIT),
    256: LeaseKind.OTHER_TTL,
    **dict.fromkeys(KEY_TTL_IDS, LeaseKind.KEY_TTL),
}
_STEPS = [*["grant", "resume"] * 2, "renew", "remove", "remove own", "hold", "restart", "restore", "wait"]


def _restarted(rows: dict[int, Lease]) -> LeaseTable:
    restarted = LeaseTable()
    for lease, row in rows.items():
        restarted.add(lease, row)
    restarted.first_sharded_id = FIRST_SHARDED
    return restarted


def _paused_lease(lease: int, ttl_ms: int) -> Lease:
    """Return a paused lease with its full TTL remaining."""
    expires_ms = PAUSED_UNSHARDED_EXPIRY_MS if SHARD_OF[lease] == NO_SHARD else PAUSE_OFFSET_MS + ttl_ms
    return Lease(ttl_ms, expires_ms, KIND_OF[lease])


def _shift_expiry(row: Lease, by_ms: int) -> Lease:
    expires_ms = (
        PAUSE_OFFSET_MS + row.ttl_ms if row.expires_at_ms == PAUSED_UNSHARDED_EXPIRY_MS else row.expires_at_ms
    )
    return row._replace(expires_at_ms=expires_ms + by_ms)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.sampled_from(_STEPS), st.sampled_from(list(SHARD_OF)), st.integers(1, 300)), min_size=30
    )
)
def test_lease_expiry_matches_model_across_pause_resume_and_restart(
    steps: list[tuple[str, int, int]],
) -> None:
    leases = _restarted({})
    now_ms = 0
    expected: dict[int, Lease] = {}
    paused: set[int] = set()
    for step, lease, ttl_ms in steps:
        now_ms += ttl_ms if step == "wait" else ttl_ms // 20
        shard = SHARD_OF[lease]
        of_shard = {each: row for each, row in expected.items() if SHARD_OF[each] == shard}
        if step == "grant" and shard in paused:  # imported from another group
            leases.add(lease, _paused_lease(lease, ttl_ms))
            expected[lease] = _paused_lease(lease, ttl_ms)
        elif step == "grant" and lease not in expected:
            leases.grant(ttl_ms, now_ms, kind=KIND_OF[lease], lease_id=lease)
            expected[lease] = Lease(ttl_ms, now_ms + ttl_ms, KIND_OF[lease])
        elif step == "renew" and shard not in paused and leases.keep_alive(lease, now_ms):
            expected[lease] = expected[lease]._replace(expires_at_ms=now_ms + expected[lease].ttl_ms)
        elif step == "remove":
            leases.remove(lease)
            expected.pop(lease, None)
        elif step == "remove own":
            leases.remove_implicit([each for each in SHARD_OF if each >= lease])
            expected = {each: row for each, row in expected.items() if each < lease or not row.is_implicit}
        elif step == "hold" and shard != NO_SHARD:
            leases.pause_shard(shard, now_ms)
            if shard not in paused:
                expected |= {
                    each: _shift_expiry(row, PAUSE_OFFSET_MS - now_ms) for each, row in of_shard.items()
                }
            paused.add(shard)
        elif step == "resume":
            leases.resume_shard(shard, now_ms)
            if shard in paused:
                expected |= {
                    each: _shift_expiry(row, now_ms - PAUSE_OFFSET_MS) for each, row in of_shard.items()
                }
            paused.discard(shard)
        elif step == "restart":
            leases = _restarted(dict(leases.iter_snapshot()))
        elif step == "restore":
            leases.reset_and_pause_all()
            paused |= {SHARD_OF[each] for each in expected}
            expected = {each: _paused_lease(each, row.ttl_ms) for each, row in expected.items()}
        assert list(leases.iter_snapshot()) == sorted(expected.items())
        assert leases.get(lease) == expected.get(lease)
        assert leases.list_ids_without_keys(1, {}) == sorted(each for each in expected if SHARD_OF[each] == 1)
        assert leases.list_page(lease, 2) == sorted(each for each in expected.items() if each[0] > lease)[:2]
        expiries = [
            (row.expires_at_ms, each) for each, row in expected.items() if SHARD_OF[each] not in paused
        ]
        assert all(leases.next_expiry_at_ms <= at_ms for at_ms, _ in expiries)
        assert leases.key_ttl_count == len(expected.keys() & KEY_TTL_IDS)
        expired = [each for at_ms, each in sorted(expiries) if at_ms <= now_ms]
        limit = 1 + ttl_ms % 3
        for index, ids in (
            (leases.key_ttl_expiries, KEY_TTL_IDS),
            (leases.other_expiries, SHARD_OF.keys() - KEY_TTL_IDS),
        ):
            listed = run_to_completion(index.list_expired(now_ms, limit))
            assert listed == [each for each in expired if each in ids][:limit]
            assert (index.next_expiry_at_ms <= now_ms) == bool(listed)


def test_lease_snapshot_iterator_ignores_later_changes() -> None:
    leases = LeaseTable()
    first = leases.grant(100, 0)
    second = leases.grant(100, 0)
    rows = leases.iter_snapshot()
    leases.remove(first)
    leases.keep_alive(second, 50)
    leases.reset_and_pause_all()
    assert dict(rows) == dict.fromkeys([first, second], Lease(100, 100, LeaseKind.EXPLICIT))


def test_lookup_of_lease_id_beyond_64_bits_returns_nothing_instead_of_raising() -> None:
    leases = LeaseTable()
    assert leases.get(MAX_ID + 1) is leases.get(MIN_ID - 1) is None
    assert leases.list_page(MAX_ID + 1, 1) == leases.list_page(MIN_ID - 2, 1) == []
