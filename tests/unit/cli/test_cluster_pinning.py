"""Tests that the CLI's client stays with a single cluster, even if its endpoints belong to several."""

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

RESTORED_CLUSTER_ID = "2" * 16


@pytest.fixture
def nodes(command_loop: MemoryLoop) -> Iterator[tuple[RestNode, RestNode]]:
    """Provide one node each of the clusters ``old`` and ``other``."""
    nodes = RestNode(command_loop, cluster_id="old"), RestNode(command_loop, cluster_id="other")
    yield nodes
    for node in nodes:
        node.close()


def connect_to(*nodes: RestNode) -> Client:
    return connect([node.url for node in nodes], 2.0)


def restore(node: RestNode, *, bump: int) -> None:
    """Restart the node in a new cluster that was restored from the node's backup."""
    restored = KvMachine()
    restorer = restored.create_restorer()
    for chunk in convert_for_new_cluster(
        node.service.machine.export(), node.service.machine.store.revision + bump
    ):
        restorer.feed(chunk)
    restorer.finish()
    node.restart(FakeService(restored, cluster_id=RESTORED_CLUSTER_ID, previous_cluster_ids=("old",)))


def test_client_does_not_fail_over_to_node_of_another_cluster(nodes: tuple[RestNode, RestNode]) -> None:
    node, foreign_node = nodes
    with connect_to(node, foreign_node) as client:
        assert client.put("a", "v").created
        node.service.propose_error = node.service.barrier_error = NoQuorum("gone")
        for call in (lambda: client.put("a", "v"), lambda: client.get("a")):
            with pytest.raises(NoQuorum, match="gone"):
                call()
    assert len(foreign_node.store) == 0


def test_client_accepts_cluster_restored_from_original_cluster(nodes: tuple[RestNode, RestNode]) -> None:
    with connect_to(nodes[0]) as client:
        client.put("a", "v")
        restore(nodes[0], bump=1000)
        assert client.put("a", "v").version == 2
        with closing(client.snapshots.download()) as download:
            assert download.cluster_id == RESTORED_CLUSTER_ID


@pytest.mark.parametrize("bump", [0, 1000])
def test_watch_raises_revision_compacted_after_cluster_restore(
    nodes: tuple[RestNode, RestNode], bump: int
) -> None:
    """This holds even if the restored cluster continues at the revision that the watch expects next."""
    with connect_to(nodes[0]) as client:
        client.put("a", "v")
        with client.watch(prefix="") as events:
            restore(nodes[0], bump=bump)
            with pytest.raises(RevisionCompacted, match="before this cluster was restored"):
                next(events)
