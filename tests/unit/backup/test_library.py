"""Tests for ``raftkv.backup``, the Python API that verifies and restores backups."""

from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path

import pytest

from raftkv import backup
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


def test_verify_and_restore_return_backup_summary_without_printing(
    file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    summary = backup.verify(file)
    restored = backup.restore(str(file), str(tmp_path / "n1"), node_id="n1", cluster=CLUSTER, bump_revision=7)
    assert capsys.readouterr() == ("", "")
    assert (summary["keys"], summary["bytes"], restored["backup"]) == (
        SAMPLE_KEY_COUNT,
        file.stat().st_size,
        summary,
    )
    assert get_visible_state(load_restored_state(tmp_path / "n1").machine) == (
        SAMPLE_KEY_COUNT + 7,
        get_visible_state(make_sample_machine())[1],
    )


def test_restore_reports_monotonic_progress_up_to_total_keys_and_then_total_bytes(
    file: Path, tmp_path: Path
) -> None:
    calls: list[tuple[str, int, int | None]] = []
    backup.restore(
        file, tmp_path / "n1", node_id="n1", cluster=CLUSTER, progress=lambda *call: calls.append(call)
    )
    steps = {unit: [call[1:] for call in step] for unit, step in groupby(calls, lambda call: call[0])}
    assert list(steps) == ["keys", "bytes written"]
    assert (steps["keys"][0], steps["keys"][-1]) == ((0, None), (SAMPLE_KEY_COUNT, SAMPLE_KEY_COUNT))
    for step in steps.values():
        amounts = [done for done, _ in step]
        assert amounts == sorted(amounts)
        assert len(set(amounts)) > 2
        assert step[-1][0] == step[-1][1]


def test_invalid_arguments_and_bad_files_raise_backup_error(file: Path, tmp_path: Path) -> None:
    with pytest.raises(backup.BackupError, match="No such file"):
        backup.verify(tmp_path / "missing")
    with pytest.raises(backup.BackupError, match="is a file, with one point in time"):
        backup.verify(file, moment=datetime.now(UTC))
    with pytest.raises(backup.BackupError, match="isn't empty"):
        backup.restore(file, tmp_path, node_id="n1", cluster=CLUSTER)
    with pytest.raises(backup.BackupError, match="expects ID=HOST:PORT"):
        backup.restore(file, tmp_path / "n1", node_id="n1", cluster="n1")
    with pytest.raises(backup.BackupError, match="must not be negative"):
        backup.restore(file, tmp_path / "n1", node_id="n1", cluster=CLUSTER, bump_revision=-1)
    with pytest.raises(backup.BackupError, match="has no time zone"):
        backup.verify(tmp_path, moment=datetime.now(UTC).replace(tzinfo=None))
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(backup.BackupError, match="corrupt at byte"):
        backup.verify(file)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("cluster", ["", "n1", "n1=a", "n2=a:1", "n1=a:1,n1=a:2", "n1=a:1,n2=a:1"])
def test_invalid_cluster_error_names_argument_not_cli_option(
    file: Path, tmp_path: Path, cluster: str
) -> None:
    with pytest.raises(backup.BackupError, match="cluster") as raised:
        backup.restore(file, tmp_path / "n1", node_id="n1", cluster=cluster)
    assert "--" not in str(raised.value)
