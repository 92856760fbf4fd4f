"""A new member may have the id of a removed one. While it catches up, its log describes the removed one."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import EntryKind, Membership, Run
from raftkv.server.bootstrap import start
from raftkv.storage.bootstrap import NewCluster, begin_log, open_identity
from raftkv.storage.disk import OsFiles
from tests.support.server.lone import config_of


def test_it_remembers_its_own_starts(tmp_path: Path) -> None:
    """It forgot those before the removed member's last start, and was rejected (seed 708255)."""
    files, config = OsFiles(), config_of(tmp_path)
    former = replace(
        Membership.from_voters("n1"), incarnations=((config.node_id, Run("a" * 16, 7, "b" * 16)),)
    )
    cluster = NewCluster("0" * 16, {}, ((EntryKind.CONFIG, encode_membership(former)),))
    identity = begin_log(files, tmp_path, open_identity(files, tmp_path, config.node_id), cluster)
    numbers = []
    for _ in range(2):
        begin = start.read(config, files, identity)
        begin.wal.close()
        identity = begin.identity
        numbers.append(begin.incarnation)
        assert list(identity.runs) == numbers
