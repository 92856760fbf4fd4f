"""When leases end, on nodes with different pasts."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from raftkv.kv.lease import IMPORTED_MS, MAX_ID, MIN_ID, Lease, Leases

_IDS = st.sampled_from([MIN_ID, -1, 1, 2, 255, 256, MAX_ID])
_TTLS = st.integers(1, 300)


def _restarted(leases: Leases) -> Leases:
    restarted = Leases()
    restarted.is_paused = leases.is_paused
    for lease, row in leases.rows():
        restarted.add(lease, row)
    return restarted


@given(
    st.dictionaries(_IDS, _TTLS),
    st.booleans(),
    st.lists(st.tuples(st.sampled_from(["grant", "renew", "remove", "restart"]), _IDS, _TTLS)),
)
def test_leases_end_in_the_order_of_their_times(
    imported: dict[int, int], restarts_meanwhile: bool, steps: list[tuple[str, int, int]]
) -> None:
    leases = Leases()
    leases.is_paused = True
    for lease, ttl_ms in imported.items():
        leases.add(lease, Lease(ttl_ms, IMPORTED_MS, own=False))
    if restarts_meanwhile:
        leases = _restarted(leases)
    leases.begin_imported(now_ms := 1_000)
    expected = {lease: Lease(ttl_ms, now_ms + ttl_ms, own=False) for lease, ttl_ms in imported.items()}
    for step, lease, ttl_ms in steps:
        now_ms += ttl_ms // 4
        if step == "grant" and lease not in expected:
            leases.grant(ttl_ms, now_ms, lease=lease)
            expected[lease] = Lease(ttl_ms, now_ms + ttl_ms, own=False)
        elif step == "renew" and leases.keep_alive(lease, now_ms):
            expected[lease] = expected[lease]._replace(expires_ms=now_ms + expected[lease].ttl_ms)
        elif step == "remove":
            leases.remove(lease)
            expected.pop(lease, None)
        elif step == "restart":
            leases = _restarted(leases)
        assert list(leases.rows()) == sorted(expected.items())
        assert leases.get(lease) == expected.get(lease)
        assert leases.page(lease, 2) == sorted(each for each in expected.items() if each[0] > lease)[:2]
        ends = [(row.expires_ms, each) for each, row in expected.items()]
        first_ms, first = min(ends, default=(float("inf"), 0))
        assert leases.due_ms <= first_ms
        assert leases.first_ended(now_ms) == (first if first_ms <= now_ms else None)


def test_rows_are_those_of_the_moment() -> None:
    leases = Leases()
    first, second = leases.grant(100, 0), leases.grant(100, 0)
    rows = leases.rows()
    leases.remove(first)
    leases.keep_alive(second, 50)
    assert dict(rows) == dict.fromkeys([first, second], Lease(100, 100, own=False))


def test_there_is_no_lease_beyond_64_bits() -> None:
    leases = Leases()
    assert leases.get(MAX_ID + 1) is leases.get(MIN_ID - 1) is None
    assert leases.page(MAX_ID + 1, 1) == leases.page(MIN_ID - 2, 1) == []
