"""Tests for the nemesis membership changes: retries, response counts and host reuse."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import aiohttp
import pytest

from tools.harness.cluster import HarnessNode, NodeResponse, ProcessCluster
from tools.nemesis import membership as module
from tools.nemesis.final_state import check_members
from tools.nemesis.hosts import Host
from tools.nemesis.membership import ClusterMembers, fetch_voters
from tools.nemesis.nemesis import select_nodes

Result = NodeResponse | Exception


def reply(status: int, **body: Any) -> NodeResponse:
    return NodeResponse(status, {}, b"", body)


def listing(*names: str, role: str = "voter", joint: bool = False, committed: bool = True) -> NodeResponse:
    """The response for these members. The last one has ``role``."""
    members = [{"id": name, "role": "voter"} for name in names[:-1]] + [{"id": names[-1], "role": role}]
    return reply(200, members=members, joint=joint, committed=committed)


class FakeCluster:
    """Returns or raises ``results`` one after the other, and records the requests."""

    def __init__(self, results: Sequence[Result], nodes: Sequence[HarnessNode] = ()) -> None:
        self.nodes = list(nodes)
        self.requests: list[tuple[str, str, str]] = []  # method, node, path
        self.bodies: list[Any] = []
        self._results = list(results)

    async def request(self, method: str, node: HarnessNode, path: str, **arguments: Any) -> NodeResponse:
        self.requests.append((method, node.name, path.partition("?")[0]))
        self.bodies.append(arguments.get("json"))
        result = self._results.pop(0)
        if isinstance(result, Exception):
            raise result
        return result

    @property
    def cluster(self) -> ProcessCluster:
        return cast(ProcessCluster, self)


@pytest.fixture
def membership(tmp_path: Path) -> ClusterMembers:
    """n1, n2 and n3, on four hosts."""
    hosts = [Host(f"h{number}", 8000 + number, 9000 + number, tmp_path) for number in (1, 2, 3, 4)]
    for host in hosts:
        host.peer_address = f"relay:{host.name}"
    membership = ClusterMembers(tmp_path, hosts, ("--segment-bytes", "4096"))
    membership.create_cluster(3, ("raftkv",))
    return membership


def names(nodes: Sequence[HarnessNode]) -> list[str]:
    return [node.name for node in nodes]


def test_initial_nodes_get_cluster_list_and_new_node_gets_join_urls(membership: ClusterMembers) -> None:
    n1, _, _ = membership.members
    assert n1.cluster == "n1=relay:h1,n2=relay:h2,n3=relay:h3"
    assert n1.options == ("--advertise-peer", "relay:h1", "--segment-bytes", "4096")
    n4 = membership.new_node()
    assert (n4.cluster, n4.join) == ("", ",".join(node.url for node in membership.members[:3]))
    assert membership.get_host(n4).peer_address == "relay:h4"
    with pytest.raises(StopIteration):
        membership.new_node()


def test_new_node_reuses_host_of_discarded_node_but_gets_fresh_id(membership: ClusterMembers) -> None:
    changes: list[list[str]] = []
    membership.on_change = lambda: changes.append(names(membership.members))
    _, n2, _ = membership.members
    n2.data_dir.mkdir()
    membership.new_node()
    membership.discard(n2)
    assert not n2.data_dir.exists()
    n5 = membership.new_node()
    assert membership.get_host(n5) is membership.get_host(n2)
    assert n5.data_dir != n2.data_dir
    assert changes == [["n1", "n2", "n3", "n4"], ["n1", "n3", "n4"], ["n1", "n3", "n4", "n5"]]
    assert names(membership.all_nodes) == ["n1", "n2", "n3", "n4", "n5"]


async def test_failed_membership_requests_are_retried_and_counted_by_outcome(
    membership: ClusterMembers,
) -> None:
    _, n2, _ = membership.members
    results: list[Result] = [
        reply(503, outcome="not_applied"),
        aiohttp.ClientConnectionError(),
        reply(409, outcome="not_applied"),
        TimeoutError(),
        reply(504, outcome="unknown"),
        reply(200),
        listing("n1", "n3"),
    ]
    fake = FakeCluster(results)
    await membership.remove(fake.cluster, n2)
    assert membership.responses == {"not_applied": 2, "no response": 2, "unknown": 1, "done": 1}
    assert {(method, path) for method, _, path in fake.requests[:6]} == {("DELETE", "/v1/cluster/members/n2")}
    assert {name for _, name, _ in fake.requests[:3]} == {"n1", "n2", "n3"}  # round robin


@pytest.mark.parametrize("status", [400, 404, 500])
async def test_membership_change_fails_on_unexpected_status(membership: ClusterMembers, status: int) -> None:
    with pytest.raises(AssertionError, match=str(status)):
        await membership.remove(
            FakeCluster([reply(status, outcome="not_applied")]).cluster, membership.members[0]
        )


async def test_membership_change_stops_retrying_at_deadline(
    membership: ClusterMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "CHANGE_DEADLINE_S", 0.0)
    rejections: list[Result] = [reply(503, outcome="not_applied")] * 1_000
    with pytest.raises(AssertionError, match="DELETE"):
        await membership.remove(FakeCluster(rejections).cluster, membership.members[0])


async def test_member_replacement_waits_until_new_node_is_committed_voter(membership: ClusterMembers) -> None:
    dead = membership.members[0]
    n4 = membership.new_node()
    listings: list[Result] = [
        listing("n1", "n2", "n3", "n4", role="learner"),
        listing("n2", "n3", "n4", joint=True),
        listing("n2", "n3", "n4", committed=False),
        listing("n2", "n3", "n4", role="leader"),
    ]
    fake = FakeCluster([reply(200), *listings])
    await membership.add(fake.cluster, n4, replaces=dead)
    assert len(fake.requests) == 1 + len(listings)
    assert fake.bodies[0] == {"id": "n4", "address": "relay:h4", "replaces": "n1"}


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (listing("n2", "n1"), ["n1", "n2"]),
        (listing("n1", "n2", role="learner"), None),
        (listing("n1", "n2", joint=True), None),
        (listing("n1", "n2", committed=False), None),
        (reply(503, outcome="not_applied"), None),
        (aiohttp.ClientConnectionError(), None),
    ],
    ids=["voters", "learner", "joint", "not committed", "rejected", "no response"],
)
async def test_fetch_voters_returns_none_unless_membership_is_committed_and_stable(
    membership: ClusterMembers, result: Result, expected: list[str] | None
) -> None:
    assert await fetch_voters(FakeCluster([result]).cluster, membership.members[0]) == expected


async def test_check_members_reports_node_with_different_member_list(membership: ClusterMembers) -> None:
    right = listing("n1", "n2", "n3")
    wrong = listing("n1", "n2", "n4")
    assert await check_members(FakeCluster([right] * 3, membership.members).cluster) == []
    (violation,) = await check_members(FakeCluster([right, wrong, right], membership.members).cluster)
    assert violation.startswith("n2 has the members ['n1', 'n2', 'n4']")


@pytest.mark.parametrize(
    ("ranks", "count", "expected"),
    [
        ((0, 2), None, ["n1", "n3"]),
        ((1,), 3, ["n2", "n3", "n1"]),
        ((0, 2), 3, ["n1", "n3", "n2"]),
        ((4, 1), None, ["n2", "n3"]),  # fewer nodes than planned
        ((3, 0), None, ["n1", "n2"]),
    ],
)
def test_select_nodes_maps_indices_to_distinct_nodes(
    membership: ClusterMembers, ranks: tuple[int, ...], count: int | None, expected: list[str]
) -> None:
    assert names(select_nodes(membership.members, ranks, count)) == expected
