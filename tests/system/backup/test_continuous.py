"""Tests for continuous backup: reading the log, startup errors, and concurrent snapshot uploads."""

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
from tests.support.backup.commands import run_cli
from tests.support.backup.world import BackupWorld, copy_pending
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S, block_until


@pytest.fixture
def nodes(loop_thread: LoopThread) -> Iterator[list[RestNode]]:
    """Two nodes of the same cluster, and a node of another cluster."""
    nodes = [RestNode(loop_thread), RestNode(loop_thread), RestNode(loop_thread, cluster_id="2" * 16)]
    yield nodes
    for node in nodes:
        node.close()


def read_log(*nodes: RestNode) -> LogExcerpt:
    with (
        Client([node.url for node in nodes], timeout=DEADLINE_S) as client,
        closing(GroupReader(client, OWNER.cluster_id, ())) as reader,
    ):
        return LogExcerpt.decode(reader.read_log(7, "nightly"))


@pytest.mark.usefixtures("no_retries")
def test_log_read_reports_compaction_only_if_no_cluster_member_has_entries(nodes: list[RestNode]) -> None:
    new, old, foreign = nodes
    new.service.barrier_error = RevisionCompacted("gone")
    assert read_log(new, foreign, old).previous_position.index == 7
    with pytest.raises(RevisionCompacted):
        read_log(new, foreign)
    foreign.service.barrier_error = RevisionCompacted("gone")
    with pytest.raises(Unreachable):
        read_log(foreign)


def test_continuous_backup_exits_2_if_cluster_rejects_backups(nodes: list[RestNode], tmp_path: Path) -> None:
    nodes[0].service.backup_error = BadRequest("backups only support keys")
    result = run_cli("backup", "--follow", tmp_path, "--endpoints", nodes[0].url)
    assert (result.exit_code, "only support keys" in result.output, list(tmp_path.iterdir())) == (2, True, [])


def test_log_copying_continues_during_slow_snapshot_upload(monkeypatch: pytest.MonkeyPatch) -> None:
    world = BackupWorld()

    def write_late(*arguments: object) -> None:
        block_until(lambda: len(times) == 3)
        objects.write_snapshot(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(copier_module, "write_snapshot", write_late)
    copier = world.create_copier(copies=False)
    times = list[int]()
    copier.copy_new_entries()
    for value in range(3):
        written_at = world.write(value)
        copier.copy_new_entries()
        world.home.log.compact(world.home.log.last_index)
        times.append(written_at)
    copy_pending(copier)
    assert [world.value_at(timestamp) for timestamp in times] == [0, 1, 2]
