"""Where a continuous backup reads the log, what it refuses, and that it copies a snapshot beside the log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftkv import Client, Unreachable
from raftkv.backup.continuous import copier as copier_module
from raftkv.backup.continuous import objects
from raftkv.backup.group_reader import GroupReader
from raftkv.errors import BadRequest, RevisionCompacted
from raftkv.replica.excerpt import LogExcerpt
from tests.support.api.node import OWNER, RestNode
from tests.support.backup.commands import run
from tests.support.backup.world import World, copy
from tests.support.loop_thread import LoopThread
from tests.support.waiting import DEADLINE_S, block_until


@pytest.fixture
def nodes(loop_thread: LoopThread) -> Iterator[list[RestNode]]:
    """Two of a cluster, and a stranger."""
    nodes = [RestNode(loop_thread), RestNode(loop_thread), RestNode(loop_thread, cluster_id="2" * 16)]
    yield nodes
    for node in nodes:
        node.close()


def read_log(*nodes: RestNode) -> LogExcerpt:
    with (
        Client([node.url for node in nodes], timeout=DEADLINE_S) as client,
        closing(GroupReader(client, OWNER.cluster_id, ())) as reader,
    ):
        return LogExcerpt.decode(reader.read_log(7))


@pytest.mark.usefixtures("no_retries")
def test_the_log_counts_as_compacted_only_if_no_own_node_has_it(nodes: list[RestNode]) -> None:
    new, old, stranger = nodes
    new.service.barrier_error = RevisionCompacted("gone")
    assert read_log(new, stranger, old).previous_position.index == 7
    with pytest.raises(RevisionCompacted):
        read_log(new, stranger)
    stranger.service.barrier_error = RevisionCompacted("gone")
    with pytest.raises(Unreachable):
        read_log(stranger)


def test_a_cluster_that_gives_no_backups_ends_it_at_once(nodes: list[RestNode], tmp_path: Path) -> None:
    nodes[0].service.backup_error = BadRequest("backups only support keys")
    done = run("backup", "--follow", tmp_path, "--endpoints", nodes[0].url)
    assert (done.exit_code, "only support keys" in done.output, list(tmp_path.iterdir())) == (2, True, [])


def test_the_log_is_copied_while_a_snapshot_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()

    def write_late(*arguments: object) -> None:
        block_until(lambda: len(times) == 3)
        objects.write_snapshot(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(copier_module, "write_snapshot", write_late)
    copier = world.copier(copies=False)
    times = list[int]()
    copier.copy_new_entries()
    for value in range(3):
        moment = world.write(value)
        copier.copy_new_entries()
        world.home.log.compact(world.home.log.last_index)
        times.append(moment)
    copy(copier)
    assert [world.value_at(each) for each in times] == [0, 1, 2]
