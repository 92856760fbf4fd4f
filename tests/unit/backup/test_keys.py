"""Tests for the expiry times of the keys in a backup."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import IO

import pytest

from raftkv.backup.keys import KeyTtl, verify_and_visit_keys
from raftkv.state_machine.commands import steps
from raftkv.state_machine.engine.sharding.moves import execute_sharding_step
from raftkv.state_machine.engine.sharding.state import ShardStage
from tests.support.api.groups import KEY, SHARD, GroupPair
from tests.support.api.node import RestNode
from tests.support.backup.commands import run_cli
from tests.support.backup.files import write_tar_backup
from tests.support.backup.world import START_MS
from tests.support.virtual_time import MemoryLoop


def read_ttls(file: IO[bytes]) -> dict[bytes, KeyTtl | None]:
    ttls: dict[bytes, KeyTtl | None] = {}
    verify_and_visit_keys(Path("backup"), file, lambda key, _, ttl: ttls.update({key: ttl}), None)
    return ttls


def snapshot_of(node: RestNode) -> bytes:
    return b"".join(node.run(node.service.backup()))


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    with closing(GroupPair(loop)) as groups:
        yield groups


def test_key_of_a_moving_shard_keeps_its_expiry(groups: GroupPair, tmp_path: Path) -> None:
    def read_backup() -> dict[bytes, KeyTtl | None]:
        path = write_tar_backup(tmp_path, g1=snapshot_of(groups.home), g2=snapshot_of(groups.other))
        with path.open("rb") as file:
            return read_ttls(file)

    machine = groups.home.service.machine
    machine.wall_offset_ms = START_MS
    machine.time_ms += 5_000
    assert groups.request(groups.home, "PUT", f"/v1/kv/{KEY}?ttl=90s", b"v").status == 201
    before = read_backup()
    assert before == {KEY.encode(): KeyTtl(90_000, pytest.approx(START_MS + 90_000, abs=5_000))}

    machine.time_ms += 20_000
    execute_sharding_step(machine, groups.home.service.cluster_id, steps.FreezeShard(SHARD, epoch=2))
    assert machine.shards.local_shards[SHARD].stage is ShardStage.FROZEN
    machine.time_ms += 20_000
    assert read_backup() == before


def test_backup_without_the_time_of_day_omits_keys_with_a_ttl(groups: GroupPair, tmp_path: Path) -> None:
    groups.request(groups.home, "PUT", f"/v1/kv/{KEY}?ttl=90s", b"v")
    groups.request(groups.home, "PUT", "/v1/kv/permanent", b"v")
    path = write_tar_backup(tmp_path, g1=snapshot_of(groups.home), g2=snapshot_of(groups.other))
    result = run_cli("export", "--backup", path)
    assert json.loads(result.stdout)["key"] == "permanent"
    assert "Left out 1 key with a TTL: this backup is too old" in result.stderr
