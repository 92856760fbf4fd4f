"""Tests for a new member that reuses the ID of a removed one, which its log describes during catch-up."""

from dataclasses import replace
from pathlib import Path

from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import EntryKind, Incarnation, Membership
from raftkv.server.bootstrap import startup
from raftkv.storage.bootstrap import InitialClusterState, initialize_log, load_or_create_identity
from raftkv.storage.disk import OsFileSystem
from tests.support.server.standalone_node import make_config


def test_member_with_reused_id_keeps_all_its_incarnations(tmp_path: Path) -> None:
    """Regression: it dropped those below the removed member's incarnation, and was rejected (seed 708255)."""
    files = OsFileSystem()
    config = make_config(tmp_path)
    former = replace(
        Membership.from_voters("n1"), incarnations=((config.node_id, Incarnation("a" * 16, 7, "b" * 16)),)
    )
    cluster = InitialClusterState("0" * 16, {}, ((EntryKind.CONFIG, encode_membership(former)),))
    identity = initialize_log(
        files, tmp_path, load_or_create_identity(files, tmp_path, config.node_id), cluster
    )
    numbers = []
    for _ in range(2):
        state = startup.load_startup_state(config, files, identity)
        state.wal.close()
        identity = state.identity
        numbers.append(state.incarnation_number)
        assert list(identity.runs) == numbers
