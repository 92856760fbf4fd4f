"""A command uses only one cluster, even if its endpoints belong to several."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from raftkv.cli.cluster import Cluster, DownloadReader
from raftkv.client import requests
from raftkv.errors import NoQuorum, RaftkvError, RevisionCompacted
from raftkv.kv.machine.machine import KvMachine
from raftkv.kv.machine.restore import founding_chunks
from tests.api.node import FakeService, LoopThread, RestNode

PUT, GET = requests.put("a", b"v"), requests.get("a")


@pytest.fixture
def thread() -> Iterator[LoopThread]:
    thread = LoopThread()
    yield thread
    thread.close()


@pytest.fixture
def nodes(thread: LoopThread) -> Iterator[tuple[RestNode, RestNode]]:
    """Of the clusters ``old`` and ``other``."""
    nodes = RestNode(thread, cluster_id="old"), RestNode(thread, cluster_id="other")
    yield nodes
    for node in nodes:
        node.close()


def of(*nodes: RestNode) -> Cluster:
    return Cluster([f"http://127.0.0.1:{node.port}" for node in nodes], 2.0)


def restore(node: RestNode, *, bump: int) -> None:
    """It starts again, in a cluster that a backup of its own was restored to."""
    restored = KvMachine()
    restoring = restored.restorer()
    for chunk in founding_chunks(node.service.machine.export(), node.service.machine.store.revision + bump):
        restoring.feed(chunk)
    restoring.finish()
    node.restart(FakeService(restored, cluster_id="new", previous_cluster_ids=("old",)))


@pytest.mark.slow
def test_a_node_of_another_cluster_is_not_used(nodes: tuple[RestNode, RestNode]) -> None:
    one, two = nodes
    cluster = of(one, two)
    assert cluster.call(PUT)["created"]
    one.service.propose_error = one.service.barrier_error = NoQuorum("gone")
    for request in (PUT, GET):
        # It tries again until its timeout. On a busy machine, the last request may get no response.
        with pytest.raises(RaftkvError, match=r"gone|no response in time"):
            cluster.call(request)
    assert len(two.store) == 0


def test_a_restored_cluster_is_followed(nodes: tuple[RestNode, RestNode]) -> None:
    cluster = of(nodes[0])
    cluster.call(PUT)
    restore(nodes[0], bump=1000)
    assert cluster.call(PUT)["version"] == 2
    assert cluster.caller.cluster.id == "new"
    with closing(DownloadReader(cluster, GET, 5.0)) as download:
        assert download.read(2) == b'{"'


@pytest.mark.parametrize("bump", [0, 1000])
def test_a_watch_ends_where_the_cluster_is_restored(nodes: tuple[RestNode, RestNode], bump: int) -> None:
    """Also where its next revision would be one that the watch waits for."""
    cluster = of(nodes[0])
    cluster.call(PUT)
    with closing(cluster.events("/v1/watch", (("prefix", b""),))) as events:
        assert next(events)["event"] == "progress"
        restore(nodes[0], bump=bump)
        with pytest.raises(RevisionCompacted, match="before this cluster was restored"):
            next(events)
