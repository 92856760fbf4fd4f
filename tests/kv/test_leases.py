"""When leases end, on nodes with different pasts."""

from __future__ import annotations

from raftkv.kv.lease import Leases


def test_a_restarted_node_ends_the_same_leases() -> None:
    leases, restarted = Leases(), Leases()
    *renewed, last = [leases.grant(10, 0) for _ in range(12_000)]
    for each in renewed:
        leases.keep_alive(each, 5)
    for each, row in leases.rows().items():
        restarted.add(each, row)
    for node in (leases, restarted):
        assert node.first_ended(10) == last
        node.remove(last)
        assert node.first_ended(10) is None
        assert node.due_ms == 15


def test_renewals_do_not_grow_the_heap() -> None:
    """Rebuilding it would visit all leases at once."""
    leases = Leases()
    lease = leases.grant(100, 0)
    for time_ms in range(1, 51):
        leases.keep_alive(lease, time_ms)
    assert len(leases._ends) == 1
    assert leases.first_ended(149) is None
    assert (leases.due_ms, leases.first_ended(150)) == (150, lease)
