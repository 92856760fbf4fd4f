"""Tests for ``?replicated=all`` in a sharded store: the groups that own a write's keys must confirm it."""

from contextlib import closing
from typing import Any

import pytest

from raftkv.consensus.types import NodeId
from raftkv.errors import NoQuorum
from tests.support.api.groups import KEY, GroupPair
from tests.support.virtual_time import MemoryLoop

HOME_KEY = "another key"
BATCH = {"ops": [{"increment": {"key": HOME_KEY}}, {"increment": {"key": KEY}}]}


def unconfirmed_groups_and_members(problem: dict[str, Any]) -> tuple[list[str], list[str]]:
    assert (problem["code"], problem["outcome"]) == ("not_replicated", "applied")
    return problem["groups"], problem["members"]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("root_token", [None, "a-secret-of-enough-characters"])
def test_forwarded_write_waits_only_for_members_of_owning_group(
    loop: MemoryLoop, root_token: str | None
) -> None:
    with closing(GroupPair(loop, root_token)) as groups:
        groups.move("g2")
        path = f"/v1/kv/{KEY}?replicated=all"
        groups.home.service.unconfirmed = [NodeId("n2")]
        assert groups.request(groups.home, "PUT", path, b"v").status == 201
        groups.other.service.unconfirmed = [NodeId("n3")]
        problem = groups.request(groups.home, "DELETE", path).json
        assert unconfirmed_groups_and_members(problem) == (["g2"], ["n3"])
        assert "member n3 of group g2" in problem["detail"]


def test_partly_replicated_batch_reports_lagging_groups_and_is_applied_once_despite_retries(
    groups: GroupPair,
) -> None:
    groups.move("g2")
    groups.headers = [("Idempotency-Key", "once")]
    path = "/v1/batch?replicated=all"
    groups.home.service.unconfirmed = [NodeId("n2")]
    groups.other.service.unconfirmed = [NodeId("n3")]
    assert unconfirmed_groups_and_members(groups.request(groups.home, "POST", path, BATCH).json) == (
        ["g1", "g2"],
        ["n2", "n3"],
    )
    assert groups.request(groups.other, "GET", f"/v1/kv/{KEY}").body == b"1"
    groups.home.service.unconfirmed = []
    assert unconfirmed_groups_and_members(groups.request(groups.home, "POST", path, BATCH).json) == (
        ["g2"],
        ["n3"],
    )
    groups.other.service.unconfirmed = []
    results = groups.request(groups.home, "POST", path, BATCH).json["results"]
    assert [result["increment"]["value"] for result in results] == [1, 1]


def test_batch_does_not_wait_for_replication_in_uninvolved_group(groups: GroupPair) -> None:
    groups.move("g2")
    groups.home.service.unconfirmed = [NodeId("n2")]
    assert (
        groups.request(groups.home, "POST", "/v1/batch?replicated=all", {"ops": BATCH["ops"][1:]}).status
        == 200
    )


def test_read_only_batch_does_not_wait_for_replication(groups: GroupPair) -> None:
    groups.move("g2")
    groups.home.service.unconfirmed = groups.other.service.unconfirmed = [NodeId("n2")]
    reads = {"ops": [{"get": {"key": HOME_KEY}}, {"get": {"key": KEY}}]}
    assert groups.request(groups.home, "POST", "/v1/batch?replicated=all", reads).status == 200


def test_batch_is_reported_as_applied_if_group_lacks_quorum_to_confirm_replication(groups: GroupPair) -> None:
    groups.move("g2")
    groups.other.service.barrier_error = NoQuorum("no quorum")
    assert unconfirmed_groups_and_members(
        groups.request(groups.home, "POST", "/v1/batch?replicated=all", BATCH).json
    ) == (["g2"], [])
