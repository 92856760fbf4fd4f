"""Tests for ``raftkv restore``, ``snapshot verify`` and ``snapshot list`` with backup files."""

import json
from pathlib import Path
from typing import Any

import google_crc32c
import msgpack
import pytest

from raftkv.consensus.membership import decode_membership
from raftkv.consensus.types import Index, Learner, Membership, NodeId
from raftkv.state_machine.engine.snapshot import VERSION as MACHINE_VERSION
from raftkv.storage.snapshot import SnapshotEncoder
from tests.support.api.node import BACKUP_META, OWNER
from tests.support.backup.commands import run_cli, run_restore
from tests.support.backup.files import (
    CLUSTER,
    SAMPLE_KEY_COUNT,
    encode_backup,
    load_restored_state,
    make_sample_machine,
)
from tests.support.state_machine.dump import get_visible_state


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "today.snap"
    path.write_bytes(encode_backup(make_sample_machine()))
    return path


@pytest.mark.slow
def test_every_restored_member_has_backup_data_and_same_checksum(file: Path, tmp_path: Path) -> None:
    checksums = set()
    for node in ("n1", "n2", "n3"):
        result = run_restore(file, tmp_path / node, "--output", "json", node=node)
        assert result.exit_code == 0, result.output
        checksums.add(json.loads(result.output)["checksum"])
        startup = load_restored_state(tmp_path / node, node)
        assert startup.last_applied == BACKUP_META
        revision, items = get_visible_state(startup.machine)
        assert items == get_visible_state(make_sample_machine())[1]
        assert revision >= json.loads(result.output)["revision"] >= SAMPLE_KEY_COUNT + 1_000_000_000
        entry = startup.log.slice(Index(startup.last_applied.index + 1), 1 << 20)[0]
        cluster_ids = decode_membership(entry.data).cluster_ids
        assert cluster_ids == (startup.identity.cluster_id, OWNER.cluster_id)
    assert len(checksums) == 1


def test_restore_prints_key_count_and_bumped_revision(file: Path, tmp_path: Path) -> None:
    result = run_restore(file, tmp_path / "n1", "--bump-revision", 7)
    assert result.exit_code == 0
    assert (
        "starts with 3,000 keys, and continues after revision 3007 (the backup ends at revision 3000)"
        in result.output
    )
    assert "Restart clients that have used a later cluster" in result.output
    assert load_restored_state(tmp_path / "n1").machine.store.revision == 3_007


def test_restore_checksum_depends_on_backup_file_and_revision_bump(file: Path, tmp_path: Path) -> None:
    """The initial members compare checksums before they bootstrap the new cluster."""
    other = tmp_path / "other.snap"
    other.write_bytes(encode_backup(make_sample_machine(SAMPLE_KEY_COUNT - 1)))
    variants: list[tuple[Path, list[Any]]] = [(file, []), (other, []), (file, ["--bump-revision", 1])]
    checksums = set()
    for number, (source, options) in enumerate(variants):
        result = run_restore(source, tmp_path / f"{number}", *options, "--output", "json")
        checksums.add(json.loads(result.output)["checksum"])
    assert len(checksums) == len(variants)


def test_non_empty_data_directory_is_rejected_and_left_unchanged(file: Path, tmp_path: Path) -> None:
    directory = tmp_path / "n1"
    assert run_restore(file, directory).exit_code == 0
    before = {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    result = run_restore(file, directory)
    assert result.exit_code == 1
    assert f"{directory}: the directory isn't empty" in result.output
    assert {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()} == before


@pytest.mark.mostly_slow
@pytest.mark.parametrize("command", ["restore", "verify"])
@pytest.mark.parametrize(
    ("at", "what"),
    [
        (100, "byte 0: the file's header doesn't match its checksum"),
        (520, "byte 512: a record doesn't match its checksum"),
        (-1, "a record doesn't match its checksum"),
    ],
)
def test_corrupt_backup_is_rejected_with_checksum_error(
    at: int, what: str, command: str, file: Path, tmp_path: Path
) -> None:
    data = bytearray(file.read_bytes())
    data[at] ^= 1
    file.write_bytes(data)
    assert_backup_rejected(file, what, command, tmp_path)


@pytest.mark.parametrize("command", ["restore", "verify"])
def test_truncated_backup_is_rejected_with_byte_offset(command: str, file: Path, tmp_path: Path) -> None:
    file.write_bytes(file.read_bytes()[:-28])
    assert_backup_rejected(
        file,
        f"corrupt at byte {file.stat().st_size}: the file ends without its end record",
        command,
        tmp_path,
    )


@pytest.mark.parametrize("command", ["restore", "verify"])
def test_backup_with_newer_format_or_snapshot_version_is_rejected(
    command: str, file: Path, tmp_path: Path
) -> None:
    data = bytearray(file.read_bytes())
    data[8] = 4
    data[508:512] = google_crc32c.value(bytes(data[:508])).to_bytes(4, "little")
    file.write_bytes(data)
    assert_backup_rejected(file, "format version 4 was written by a newer version", command, tmp_path)
    encoder = SnapshotEncoder(OWNER, BACKUP_META)
    machine = msgpack.packb([MACHINE_VERSION + 1, 0, 0, 0])
    file.write_bytes(
        b"".join([encoder.encode_header(b""), encoder.encode_chunk(machine), encoder.encode_trailer()])
    )
    assert_backup_rejected(
        file,
        f"snapshot version {MACHINE_VERSION + 1} (this release reads {MACHINE_VERSION}) was written by",
        command,
        tmp_path,
    )


@pytest.mark.parametrize("command", ["restore", "verify"])
def test_backup_without_data_chunks_is_rejected(command: str, file: Path, tmp_path: Path) -> None:
    encoder = SnapshotEncoder(OWNER, BACKUP_META)
    head, *_ = make_sample_machine().export()
    file.write_bytes(
        b"".join([encoder.encode_header(b""), encoder.encode_chunk(head), encoder.encode_trailer()])
    )
    assert_backup_rejected(file, "only 0 of 3000 changes", command, tmp_path)


def assert_backup_rejected(file: Path, message: str, command: str, tmp_path: Path) -> None:
    directory = tmp_path / "n1"
    result = run_restore(file, directory) if command == "restore" else run_cli("snapshot", "verify", file)
    assert result.exit_code == 1
    assert str(file) in result.output
    assert message in result.output
    assert not directory.exists(), "nothing was begun"


def test_dry_run_prints_key_count_without_creating_data_directory(file: Path, tmp_path: Path) -> None:
    result = run_restore(file, tmp_path / "n1", "--dry-run")
    assert result.exit_code == 0
    assert "would start with 3,000 keys" in result.output
    assert not (tmp_path / "n1").exists()


def test_node_id_outside_initial_members_is_rejected(file: Path, tmp_path: Path) -> None:
    result = run_restore(file, tmp_path / "n4", node="n4")
    assert result.exit_code == 1
    assert "not --id n4" in result.output
    assert not (tmp_path / "n4").exists()


@pytest.mark.parametrize("bump", [1 << 63, (1 << 53) - 3_000])
def test_revision_bump_beyond_maximum_is_rejected(file: Path, tmp_path: Path, bump: int) -> None:
    result = run_restore(file, tmp_path / "n1", "--bump-revision", bump)
    assert result.exit_code == 1
    assert "can't be raised" in result.output
    assert not (tmp_path / "n1").exists()


def test_verify_prints_key_count_revision_and_origin(file: Path, tmp_path: Path) -> None:
    result = run_cli("snapshot", "verify", file)
    assert (result.exit_code, result.output.splitlines()[:2]) == (
        0,
        [
            "3,000 keys at revision 3000",
            "from node n1 of cluster 0123456789abcdef",
        ],
    )
    assert result.output.endswith("\nintact\n")
    run_restore(file, tmp_path / "n1")
    (restored_snapshot,) = (tmp_path / "n1").rglob("*.snap")
    assert run_cli("snapshot", "verify", restored_snapshot).output.startswith("3,000 keys at revision 3000\n")


def test_verify_rejects_point_in_time_option_for_snapshot_file(file: Path) -> None:
    result = run_cli("snapshot", "verify", file, "--to", "1s")
    assert (result.exit_code, "--to needs a continuous backup" in result.output) == (2, True)


def test_restore_exceeds_32_bit_revisions_without_warning(file: Path, tmp_path: Path) -> None:
    result = run_restore(file, tmp_path / "n1")
    assert (result.exit_code, result.stderr) == (0, "")
    assert load_restored_state(tmp_path / "n1").machine.store.revision >= 1 << 31


@pytest.mark.usefixtures("old_voters_are_down")
def test_recover_warns_if_revision_exceeds_32_bits(file: Path, tmp_path: Path) -> None:
    run_restore(file, tmp_path / "old", "--bump-revision", 7)
    load_restored_state(tmp_path / "old")
    new = ("--new-data-dir", tmp_path / "new", "--id", "n1", "--cluster", "n1=127.0.0.1:9001")
    command = ("recover", "--data-dir", tmp_path / "old", *new)
    assert "32 bits" in run_cli(*command).output
    assert "32 bits" not in run_cli(*command, "--bump-revision", 1_000_000_000).output


@pytest.mark.parametrize(
    ("learner", "warns"),
    [
        (Learner(NodeId("n3")), True),
        (Learner(NodeId("n3"), promote=True), False),
        (Learner(NodeId("n4")), False),
    ],
)
def test_restore_warns_if_it_makes_a_learner_a_voter(tmp_path: Path, learner: Learner, warns: bool) -> None:
    membership = Membership((NodeId("n1"), NodeId("n2")), learners=(learner,))
    path = tmp_path / "today.snap"
    path.write_bytes(encode_backup(make_sample_machine(1), membership))
    result = run_restore(path, tmp_path / "n1", "--dry-run")
    assert (result.exit_code, "leave it out of --cluster" in result.stderr) == (0, warns)


def write_node_config(directory: Path, extra: str = 'data-dir = "serve"') -> Path:
    path = directory / "raftkv.toml"
    path.write_text(f'[serve]\nid = "n2"\ncluster = "{CLUSTER}"\nlisten = "[::]:8001"\n{extra}\n')
    return path


def test_restore_takes_node_from_serve_table_and_refuses_to_overwrite_it(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    config = write_node_config(tmp_path)
    result = run_cli("--config", config, "restore", file)
    assert result.stdout.startswith(f"id: n2\ncluster: {CLUSTER}\ndata directory: {tmp_path}/serve\n")
    assert len(load_restored_state(tmp_path / "serve", "n2").machine.store) == SAMPLE_KEY_COUNT
    result = run_cli("restore", file, "--config", config)
    assert (result.exit_code, "empty" in result.stderr) == (1, True)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("winner", ["top", "serve", "restore", "variable", "flag"])
def test_precedence_of_restore_data_directory(
    winner: str, file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rank = ["top", "serve", "restore", "variable", "flag"].index(winner)
    tables = ['data-dir = "serve"', '[restore]\ndata_dir = "restore"']
    config = write_node_config(tmp_path, "\n".join(tables[:rank]))
    config.write_text('data-dir = "top"\n' + config.read_text())
    if winner in ("variable", "flag"):
        monkeypatch.setenv("RAFTKV_DATA_DIR", "variable")
    flags = ["--data-dir", "flag"] if winner == "flag" else []
    result = run_cli("--config", config, "restore", file, "--dry-run", "--output", "json", *flags)
    assert json.loads(result.stdout)["data_dir"] == winner


def test_restore_asks_for_data_directory_that_config_file_lacks(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This may be the directory of another service, such as the one that runs the command.
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "state"))
    result = run_cli("--config", write_node_config(tmp_path, ""), "restore", file)
    assert (result.exit_code, "Missing option '--data-dir'" in result.stderr) == (2, True)


def test_scheduled_backups_are_listed_by_time_and_restore_suggests_newest(tmp_path: Path) -> None:
    for name in ("raftkv-20260302T000000Z.snap", "raftkv-20260301T120000Z.snap", "notes.log"):
        (tmp_path / name).touch()
    assert run_cli("snapshot", "list", tmp_path).stdout.splitlines() == [
        f"2026-03-01T12:00:00Z  {tmp_path}/raftkv-20260301T120000Z.snap",
        f"2026-03-02T00:00:00Z  {tmp_path}/raftkv-20260302T000000Z.snap",
    ]
    assert f"such as {tmp_path}/raftkv-20260302T000000Z.snap" in run_restore(tmp_path, tmp_path / "n1").stderr
