"""Tests for backups of a sharded store: shard coverage, verification, and restoring each group."""

import os
import tarfile
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pytest

from raftkv.backup import verify
from raftkv.backup.parts import find_part_for_shard
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.state_machine.engine.sharding.state import LocalShardState, ShardStage
from raftkv.storage.segment import OwningNode
from raftkv.storage.snapshot import SnapshotEncoder
from tests.support.api.groups import KEY, SHARD, GroupPair
from tests.support.api.node import BACKUP_META, OWNER, RestNode
from tests.support.backup.commands import run_cli, run_restore
from tests.support.backup.files import load_restored_state, write_tar_backup
from tests.support.database.sharded import ShardedStore
from tests.support.logs import capture_logs
from tests.support.virtual_time import MemoryLoop

UNMOVED_KEY = "stays"  # a key of a shard that doesn't move


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    with capture_logs():
        yield


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    """Two groups with one key each."""
    groups = GroupPair(loop)
    for key in (KEY, UNMOVED_KEY):
        assert groups.request(groups.home, "PUT", f"/v1/kv/{key}", b"v").status == 201
    groups.move("g2")
    yield groups
    groups.close()


@pytest.fixture
def file(groups: GroupPair, tmp_path: Path) -> Path:
    """A backup that was requested from g2, so that g2's part comes first."""
    (directory := tmp_path / "parts").mkdir()
    return write_tar_backup(directory, g2=snapshot_of(groups.other), g1=snapshot_of(groups.home))


def snapshot_of(node: RestNode) -> bytes:
    return b"".join(node.run(node.service.backup()))


def restored_keys(file: Path, directory: Path, *options: str) -> list[str]:
    result = run_restore(file, directory, *options)
    assert result.exit_code == 0, result.output
    store = load_restored_state(directory).machine.store
    return [key for key in (KEY, UNMOVED_KEY) if store.get(key.encode())]


class ShardInterval(NamedTuple):
    """A group's state of the shard from time ``begin`` to ``end``. The key's value is its write time."""

    begin: int
    end: int
    held: LocalShardState
    table_epoch: int
    value: int | None


@pytest.mark.slow
async def test_group_snapshots_taken_during_shard_moves_have_all_earlier_writes_or_are_rejected() -> None:
    """The shard moves around, and its key is written whenever a group begins to serve it."""
    store = ShardedStore()
    await store.add_groups()
    intervals: dict[str, list[ShardInterval]] = {name: [] for name in store.services}
    written: list[int] = []  # at each time, the value that was acknowledged last

    def record_states() -> bool:
        now = len(written)
        table_epoch = store.table.owners[SHARD].epoch
        written.append(written[-1] if written else 0)
        for name, service in store.services.items():
            machine = service.machine
            shards = service.machine.shards
            assert shards is not None
            held = shards.local_shards[SHARD]
            if held.stage is ShardStage.SERVING and not (
                intervals[name] and intervals[name][-1].held == held
            ):
                machine.store.put(KEY.encode(), b"%d" % now, None)
                written[now] = now
            item = machine.store.get(KEY.encode())
            state = held, table_epoch * (name == "g1"), item and int(item.value)
            if intervals[name] and intervals[name][-1][2:] == state:
                intervals[name][-1] = intervals[name][-1]._replace(end=now)
            else:
                intervals[name].append(ShardInterval(now, now, *state))
        return False

    store.fails = record_states
    for group in ("g2", "g3", "g2", "g1"):
        await store.admins["g1"].move_shard(SHARD, group, store.deadline)
        await store.settle()
    accepted = set()
    rejected = 0
    for parts in product(*intervals.values()):
        source = find_part_for_shard([part.held for part in parts], parts[0].table_epoch)
        first = min(part.end for part in parts)  # the latest time at which the backup may have begun
        if source is None:
            assert max(part.begin for part in parts) > first, "parts of one moment are always complete"
            rejected += 1
        else:
            assert (parts[source].value or 0) >= written[first], parts
            accepted.add(parts[source].held.stage)
    assert (accepted, rejected > 0) == ({ShardStage.SERVING, ShardStage.FROZEN}, True)


# -- verify ------------------------------------------------------------------------------------------------


def test_verify_counts_key_present_in_two_group_snapshots_once(groups: GroupPair, tmp_path: Path) -> None:
    g2 = snapshot_of(groups.other)
    groups.move("g1")
    summary = verify(write_tar_backup(tmp_path, g1=snapshot_of(groups.home), g2=g2))
    shares = [(group["group"], group["shards"], group["keys"]) for group in summary["groups"]]
    assert (summary["keys"], shares) == (2, [("g1", 256, 2), ("g2", 0, 0)])


def test_verify_fails_if_group_or_shard_is_missing(groups: GroupPair, tmp_path: Path) -> None:
    g1 = snapshot_of(groups.home)
    g2 = snapshot_of(groups.other)
    groups.move("g1")
    for parts, problem in (
        ({"g1": g1}, "there is no part for group g2"),
        ({"g2": g2}, "there is no part for the home cluster"),
        ({"g1": g1, "g2": g1}, "it is not a snapshot of group g2"),
        ({"g1": g1, "g2": snapshot_of(groups.other)}, f"the current keys of 1 shard: {SHARD}"),
    ):
        result = run_cli("snapshot", "verify", write_tar_backup(tmp_path, **parts))
        assert (result.exit_code, problem in result.output) == (1, True), result.output


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("group", "other"), [("g1", "g2"), ("g2", "g1")])
def test_verify_fails_for_download_of_one_group_unless_it_is_named(
    groups: GroupPair, tmp_path: Path, group: str, other: str
) -> None:
    path = tmp_path / "download.snap"
    path.write_bytes(snapshot_of(groups.home if group == "g1" else groups.other))
    result = run_cli("snapshot", "verify", path)
    assert (result.exit_code, f"--group {group}" in result.output) == (1, True)
    assert "intact" not in result.output
    result = run_cli("snapshot", "verify", path, "--group", other)
    assert (result.exit_code, f"has no group {other}" in result.output) == (1, True)
    assert verify(path, group=group)["keys"] == 1


def test_chart_hook_accepts_download_of_one_group(groups: GroupPair, tmp_path: Path) -> None:
    path = tmp_path / "download.snap"
    path.write_bytes(snapshot_of(groups.other))
    # The CA's file is missing, as before an installation, so the hook contacts no node.
    options = ("--restore-from", path, "--endpoints", "https://127.0.0.1:1")
    with patch.dict(os.environ, RAFTKV_CA=str(tmp_path / "ca.crt")):
        result = run_cli("kubernetes", "verify-backup", *options)
    assert result.exit_code == 0, result.output


def test_verify_accepts_backup_of_all_groups_with_any_of_their_names(file: Path) -> None:
    assert [verify(file, group=group)["keys"] for group in (None, "g1", "g2")] == [2, 2, 2]
    assert (
        "has no group g3: it has only g2, g1" in run_cli("snapshot", "verify", file, "--group", "g3").output
    )


def test_verify_accepts_download_of_store_that_has_no_other_group(loop: MemoryLoop, tmp_path: Path) -> None:
    path = tmp_path / "download.snap"
    with closing(GroupPair(loop, is_joined=False)) as groups:
        path.write_bytes(snapshot_of(groups.home))
        assert verify(path)["group"] is None
        assert "unsharded store" in run_cli("snapshot", "verify", path, "--group", "g1").output
    with closing(GroupPair(loop)) as groups:
        assert groups.request(groups.home, "DELETE", "/v1/groups/g2").status < 300
        groups.settle()
        path.write_bytes(snapshot_of(groups.home))
    assert (verify(path)["group"], verify(path)["shards"]) == ("g1", 256)


def test_verify_rejects_snapshot_of_restored_group_with_unconfirmed_shard_ownership(
    groups: GroupPair, tmp_path: Path
) -> None:
    """The home cluster lists a restored group before that group learns which shards it still owns."""
    service = groups.other.service
    encoder = SnapshotEncoder(OwningNode(cluster_id=service.cluster_id, node_id=OWNER.node_id), BACKUP_META)
    chunks = [
        encoder.encode_header(b""),
        *map(encoder.encode_chunk, convert_for_new_cluster(service.machine.export(), 10**6)),
    ]
    path = write_tar_backup(
        tmp_path, g1=snapshot_of(groups.home), g2=b"".join([*chunks, encoder.encode_trailer()])
    )
    result = run_cli("snapshot", "verify", path)
    assert (result.exit_code, "group g2 wasn't confirmed" in result.output) == (1, True)


@pytest.mark.slow
def test_corrupt_group_snapshot_is_detected_and_earlier_group_in_file_stays_restorable(
    file: Path, tmp_path: Path
) -> None:
    with tarfile.open(file) as packed:
        last = packed.getmembers()[-1]
    intact = file.read_bytes()
    variants = [intact[:at] for at in (last.offset, last.offset + 100, last.offset_data + 600)]
    variants += [intact[:at] + b"\xff" + intact[at + 1 :] for at in (last.offset, last.offset_data + 100)]
    for number, content in enumerate(variants):
        file.write_bytes(content)
        for result in (
            run_cli("snapshot", "verify", file),
            run_restore(file, tmp_path / "g1", "--group", "g1"),
        ):
            assert (result.exit_code, result.output.startswith(f"Error: {file}")) == (1, True)
        assert restored_keys(file, tmp_path / f"{number}") == [KEY]


# -- restore -----------------------------------------------------------------------------------------------


def test_restore_uses_first_group_unless_group_option_selects_another(file: Path, tmp_path: Path) -> None:
    assert restored_keys(file, tmp_path / "default") == [KEY]
    assert restored_keys(file, tmp_path / "g1", "--group", "g1") == [UNMOVED_KEY]
    result = run_restore(file, tmp_path / "g3", "--group", "g3")
    assert (result.exit_code, result.output) == (1, f"Error: {file} has no group g3. Its groups are g2, g1\n")
    assert not (tmp_path / "g3").exists()


@pytest.mark.usefixtures("old_voters_are_down")
def test_restore_and_recover_print_shards_confirm_command(file: Path, tmp_path: Path) -> None:
    restored = run_restore(file, tmp_path / "old", cluster="n1=127.0.0.1:9001")
    load_restored_state(tmp_path / "old")
    new = ("--new-data-dir", tmp_path / "new", "--id", "n1", "--cluster", "n1=127.0.0.1:9001")
    recovered = run_cli("recover", "--data-dir", tmp_path / "old", *new, "--force-new-cluster")
    for result in (restored, recovered):
        assert "to replace the old group g2: raftkv shards confirm --replace\n" in result.output
        assert "Add --group NAME=URLS for each other group" in result.output


def test_verify_and_restore_report_that_snapshot_has_only_one_group(
    groups: GroupPair, tmp_path: Path
) -> None:
    path = tmp_path / "g2.snap"
    path.write_bytes(snapshot_of(groups.other))
    for result in (
        run_cli("snapshot", "verify", path, "--group", "g2"),
        run_restore(path, tmp_path / "g2", "--group", "g2"),
    ):
        assert (result.exit_code, "only group g2 of a sharded store" in result.output) == (0, True)
    result = run_restore(path, tmp_path / "g1", "--group", "g1")
    assert (result.exit_code, "it contains only group g2" in result.output) == (1, True)
