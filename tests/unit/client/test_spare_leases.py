"""A lock that is taken again and again needs two commits each time, and still has a lease of its own."""

from __future__ import annotations

import time
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from raftkv import Client, NoSuchLease
from raftkv.client.recipes import locks, spare_leases
from raftkv.client.recipes.spare_leases import MAX_SPARES, Spare, SpareLeases
from raftkv.testing import LocalCluster

TTL_S = 3600


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    for module in (spare_leases, locks):
        monkeypatch.setattr(module, "SOON_S", TTL_S)
    monkeypatch.setattr(spare_leases, "MAX_TTL_S", TTL_S)
    with Client(cluster.endpoints, timeout=60) as client:
        yield client


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(spare_leases, "time", clock)
    return clock


def use(client: Client, name: str) -> int:
    with client.lock(name, ttl=TTL_S) as lock:
        return lock.lease


def test_a_lock_in_demand_takes_two_commits(client: Client) -> None:
    def entries(times: int) -> int:
        before = client.status()["last_index"]
        assert len({use(client, "busy") for _ in range(times)}) == times
        return client.status()["last_index"] - before

    entries(2)
    assert 100 <= entries(50) < 110  # the node adds a few entries of its own


def test_a_late_copy_of_a_request_does_not_take_the_lock_again(client: Client) -> None:
    for lease in [use(client, "late") for _ in range(4)]:
        with pytest.raises(NoSuchLease):
            client.locks.acquire("late", lease)


def test_a_spare_lease_that_was_revoked_is_replaced(cluster: LocalCluster, client: Client) -> None:
    for _ in range(2):
        use(client, "cleared")
    cluster.clear()
    use(client, "cleared")


def test_a_spare_lease_lasts_from_its_request(client: Client) -> None:
    use(client, "aged")
    use(client, "aged")
    released_s = time.monotonic()
    with client.lock("aged", ttl=TTL_S) as lock:
        assert lock._inner.valid_until < released_s + TTL_S


def test_only_a_lock_in_demand_gets_one(clock: SimpleNamespace) -> None:
    spares = SpareLeases()
    assert [spares.note_release(name, 60) for name in "aba"] == [False, False, True]
    clock.now_s += 1
    assert not spares.note_release("a", 60)
    assert not spares.note_release("a", 61), "it would stay for too long"


@pytest.mark.parametrize(("ttl_s", "too_old_s"), [(0.3, 0.1), (60, 1)])
def test_it_is_used_once_for_its_lock_and_only_while_it_is_new(
    clock: SimpleNamespace, ttl_s: float, too_old_s: float
) -> None:
    spares = SpareLeases()
    for lease in (1, 2, 3):
        spares.add(Spare("a", ttl_s, lease, 0.0))
    assert spares.take("b", ttl_s) is spares.take("a", ttl_s + 1) is None
    assert [spares.take("a", ttl_s).lease for _ in range(2)] == [1, 2]
    clock.now_s = too_old_s
    assert spares.take("a", ttl_s) is None


def test_unused_ones_do_not_fill_the_table_of_leases(clock: SimpleNamespace) -> None:
    spares = SpareLeases()
    for lease in range(MAX_SPARES):
        spares.add(Spare(str(lease), 60, lease, 0.0))
    for clock.now_s, is_wanted in ((59, False), (61, True)):
        spares.note_release("a", 60)
        assert spares.note_release("a", 60) == is_wanted
