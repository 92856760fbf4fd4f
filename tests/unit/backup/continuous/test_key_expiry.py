"""Tests for the expiry times of the keys in a continuous backup."""

from datetime import UTC, datetime
from pathlib import Path

from raftkv.backup.continuous.replay import open_backup_at
from raftkv.backup.keys import KeyTtl, verify_and_visit_keys
from tests.support.backup.world import BackupWorld, copy_pending
from tools.harness.encoded import encode_put


def test_continuous_backup_has_the_expiry_of_each_point_in_time() -> None:
    world = BackupWorld()
    copier = world.create_copier()
    expected = {}
    for ttl_ms in (600_000, 90_000, 0):
        world.now_ms += 10_000
        expected[world.now_ms + 5_000] = KeyTtl(ttl_ms, world.now_ms + ttl_ms) if ttl_ms else None
        world.home.execute(encode_put(b"k", b"v", ttl_ms=ttl_ms))
    world.now_ms += 10_000
    copy_pending(copier)
    ttls: list[KeyTtl | None] = []
    for at_ms in expected:
        with open_backup_at(world.bucket, datetime.fromtimestamp(at_ms / 1000, UTC), None) as (file, _):
            verify_and_visit_keys(Path("backup"), file, lambda _key, _item, ttl: ttls.append(ttl), None)
    assert ttls == list(expected.values())
