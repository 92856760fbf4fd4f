"""Tests for a node that hasn't yet applied its group's join, and so must not act as the whole store."""

from collections.abc import Iterator

import pytest

from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.groups import GroupPair
from tests.support.api.lagging import LaggingService
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    groups = GroupPair(loop, ROOT_TOKEN)
    yield groups
    groups.close()


def fall_behind(groups: GroupPair, staleness_ms: float | None) -> None:
    before = groups.other.service
    groups.other.restart(
        LaggingService(
            cluster_id=before.cluster_id,
            root_token=before.root_token,
            other_groups=before.other_groups,
            staleness=staleness_ms,
            missed=before.commands,
        )
    )


@pytest.mark.parametrize("staleness_ms", [None, 50.0], ids=["just started", "lagging"])
def test_node_unaware_its_group_joined_sharded_store_forwards_token_deletion_to_home_cluster(
    groups: GroupPair, staleness_ms: float | None
) -> None:
    groups.request(groups.home, "PUT", "/v1/users/alice", {})
    token = groups.request(groups.home, "POST", "/v1/tokens", {"user": "alice"}).json["id"]
    fall_behind(groups, staleness_ms)
    assert groups.request(groups.other, "DELETE", f"/v1/tokens/{token}").json["deleted"] == 1
    assert groups.home.service.database.accounts.get_token(token) is None


def test_node_unaware_its_group_joined_sharded_store_forwards_batch_to_owning_group(
    groups: GroupPair,
) -> None:
    fall_behind(groups, None)
    reply = groups.request(groups.other, "POST", "/v1/batch", {"ops": [{"put": {"key": "k", "value": "v"}}]})
    assert list(reply.json["results"][0]) == ["put"]
    assert groups.request(groups.home, "GET", "/v1/kv/k").body == b"v"
