"""Tests for the check of the advertised URLs, before a group is added."""

import pytest

from raftkv.errors import ChangeRefused, NoQuorum, RaftkvError
from tests.support.database.sharded import ShardedStore


def advertise(store: ShardedStore, name: str, urls: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the group ``name`` a member for each of ``urls``."""
    store.services[name].status_report = {"members": urls}
    monkeypatch.setattr(store.services[name], "client_url", lambda member: member)


@pytest.mark.parametrize("name", ["g1", "g2"])
@pytest.mark.parametrize(
    ("urls", "error", "reason"),
    [
        (["nowhere"], NoQuorum, "no connection"),
        (["nowhere", "g3"], ChangeRefused, "another cluster is at g3"),
    ],
)
async def test_group_is_not_added_if_advertised_urls_do_not_lead_to_their_cluster(
    monkeypatch: pytest.MonkeyPatch, name: str, urls: list[str], error: type[RaftkvError], reason: str
) -> None:
    store = ShardedStore()
    advertise(store, name, urls, monkeypatch)
    with pytest.raises(error, match=f"nothing was changed.* of {name} advertise.*{reason}"):
        await store.admins["g1"].add_group("g2", ["g2"], store.deadline)
    assert [service.machine.shards for service in store.services.values()] == [None] * 3


@pytest.mark.parametrize("name", ["g1", "g2"])
async def test_group_is_added_while_one_node_is_down(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    store = ShardedStore()
    advertise(store, name, [name, "down"], monkeypatch)
    await store.admins["g1"].add_group("g2", ["g2"], store.deadline)
    assert store.table.groups[name].urls == (name, "down")
