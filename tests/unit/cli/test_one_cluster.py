"""A command uses only one cluster, even if its endpoints belong to several."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from raftkv import Client
from raftkv.cli.options import connect
from raftkv.errors import NoQuorum, RevisionCompacted
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from tests.support.api.node import FakeService, RestNode
from tests.support.virtual_time import MemoryLoop

RESTORED = "2" * 16


@pytest.fixture
def nodes(command_loop: MemoryLoop) -> Iterator[tuple[RestNode, RestNode]]:
    """Of the clusters ``old`` and ``other``."""
    nodes = RestNode(command_loop, cluster_id="old"), RestNode(command_loop, cluster_id="other")
    yield nodes
    for node in nodes:
        node.close()


def of(*nodes: RestNode) -> Client:
    return connect([node.url for node in nodes], 2.0)


def restore(node: RestNode, *, bump: int) -> None:
    """It starts again, in a cluster that a backup of its own was restored to."""
    restored = KvMachine()
    restoring = restored.create_restorer()
    for chunk in convert_for_new_cluster(
        node.service.machine.export(), node.service.machine.store.revision + bump
    ):
        restoring.feed(chunk)
    restoring.finish()
    node.restart(FakeService(restored, cluster_id=RESTORED, previous_cluster_ids=("old",)))


def test_a_node_of_another_cluster_is_not_used(nodes: tuple[RestNode, RestNode]) -> None:
    one, two = nodes
    with of(one, two) as client:
        assert client.put("a", "v").created
        one.service.propose_error = one.service.barrier_error = NoQuorum("gone")
        for call in (lambda: client.put("a", "v"), lambda: client.get("a")):
            with pytest.raises(NoQuorum, match="gone"):
                call()
    assert len(two.store) == 0


def test_a_restored_cluster_is_followed(nodes: tuple[RestNode, RestNode]) -> None:
    with of(nodes[0]) as client:
        client.put("a", "v")
        restore(nodes[0], bump=1000)
        assert client.put("a", "v").version == 2
        with closing(client.snapshots.download()) as download:
            assert download.cluster_id == RESTORED


@pytest.mark.parametrize("bump", [0, 1000])
def test_a_watch_ends_where_the_cluster_is_restored(nodes: tuple[RestNode, RestNode], bump: int) -> None:
    """Also where its next revision would be one that the watch waits for."""
    with of(nodes[0]) as client:
        client.put("a", "v")
        with client.watch(prefix="") as events:
            restore(nodes[0], bump=bump)
            with pytest.raises(RevisionCompacted, match="before this cluster was restored"):
                next(events)
