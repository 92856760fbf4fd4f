"""Where the follower reads, what it refuses, and by which clock it deletes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import pytest

from raftkv import Client, Unreachable
from raftkv.backup.continuous.follower import Follower, _Group
from raftkv.backup.group_reader import GroupReader
from raftkv.errors import BadRequest, RevisionCompacted
from raftkv.replica.excerpt import Excerpt
from tests.support.api.node import OWNER, RestNode
from tests.support.backup.world import HOME_ID, World
from tests.support.logs import capture_logs
from tests.support.loop_thread import LoopThread
from tests.unit.backup.continuous.test_moments import HOUR_MS, written
from tests.unit.cli.test_restore import run, url


@pytest.fixture
def nodes() -> Iterator[list[RestNode]]:
    """Two of a cluster, and a stranger."""
    with capture_logs(), closing(LoopThread()) as thread:
        nodes = [RestNode(thread), RestNode(thread), RestNode(thread, cluster_id="2" * 16)]
        yield nodes
        for node in nodes:
            node.close()


def read_log(*nodes: RestNode) -> Excerpt:
    with (
        Client(list(map(url, nodes))) as client,
        closing(GroupReader(client, OWNER.cluster_id, ())) as reader,
    ):
        return Excerpt.decode(reader.read_log(7))


def test_the_log_counts_as_compacted_only_if_no_own_node_has_it(nodes: list[RestNode]) -> None:
    new, old, stranger = nodes
    new.service.barrier_error = RevisionCompacted("gone")
    assert read_log(new, stranger, old).previous.index == 7
    with pytest.raises(RevisionCompacted):
        read_log(new, stranger)
    stranger.service.barrier_error = RevisionCompacted("gone")
    with pytest.raises(Unreachable):
        read_log(stranger)


def test_a_cluster_that_gives_no_backups_ends_it_at_once(nodes: list[RestNode], tmp_path: Path) -> None:
    nodes[0].service.backup_error = BadRequest("backups only support keys")
    done = run("backup", "--follow", tmp_path, "--endpoints", url(nodes[0]))
    assert (done.exit_code, "only support keys" in done.output, list(tmp_path.iterdir())) == (2, True, [])


@pytest.mark.parametrize(
    "options", ["s3://a/b", "x --retain 1h", "x --follow --keep 2", "- --follow", "x --follow --force"]
)
def test_options_that_dont_fit(options: str) -> None:
    assert run("backup", *options.split()).exit_code == 2


@pytest.mark.parametrize("wrong", ["follower", "cluster"])
def test_one_clock_that_is_ahead_deletes_nothing(wrong: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    times = written(world, 6, apart_ms=HOUR_MS, every_s=1)
    ahead_ms = 1000 * HOUR_MS
    if wrong == "cluster":
        world.home.skew_ms = ahead_ms
        world.copier()
    monkeypatch.setattr(time, "time", lambda: (world.now_ms + ahead_ms * (wrong == "follower")) / 1000)
    follower = Follower(cast(Any, None), world.bucket, every_s=1, retain_s=3.5 * 3600)
    follower._groups[HOME_ID] = _Group("g1", cast(Any, None))
    follower._keep_up_chain(world.chain())
    assert [world.value_at(each) for each in times[2:]] == [2, 3, 4, 5]
    assert world.chain().periods()[0].first_ms > times[0], "what has expired is deleted"
