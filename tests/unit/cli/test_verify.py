"""Tests for ``raftkv verify``: exit codes, the violation diagram, and invalid files."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftkv.cli import main
from raftkv.verify import write_history
from raftkv.verify.history import Cas, Operation, RecordedOutcome, WriteResult
from tests.support.verify.histories import make_intractable_history
from tests.support.verify.notation import get, put

WRITE = put("c1", "a=1", 0, 1, 1)
LINEARIZABLE = [WRITE, get("c2", "a=1", 2, 3, 1, mod=1)]
NOT_LINEARIZABLE = [WRITE, get("c2", "a", 2, 3, 0)]


def run(tmp_path: Path, history: list[Operation], *arguments: str) -> Result:
    path = tmp_path / "history.jsonl"
    path.write_text("".join(write_history(history)))
    return CliRunner().invoke(main, ["verify", str(path), *arguments])


def test_linearizable_history_exits_0(tmp_path: Path) -> None:
    result = run(tmp_path, LINEARIZABLE)
    assert (result.exit_code, result.stdout) == (0, "2 operations: linearizable\n")


def test_non_linearizable_history_exits_1_and_marks_offending_operation(tmp_path: Path) -> None:
    result = run(tmp_path, NOT_LINEARIZABLE)
    assert result.exit_code == 1
    assert "! c2  get a    none @0" in result.stdout
    assert "history.jsonl: not linearizable" in result.stderr


def test_html_report_is_written_only_for_non_linearizable_history(tmp_path: Path) -> None:
    target = tmp_path / "picture.html"
    assert run(tmp_path, NOT_LINEARIZABLE, "--html", str(target)).exit_code == 1
    assert target.read_text().startswith("<!doctype html>")
    target.unlink()
    assert run(tmp_path, LINEARIZABLE, "--html", str(target)).exit_code == 0
    assert not target.exists()


@pytest.mark.slow
def test_checker_timeout_exits_1(tmp_path: Path) -> None:
    result = run(tmp_path, make_intractable_history(), "--timeout", "200ms", "--model", "register")
    assert result.exit_code == 1
    assert "no result within the time limit" in result.stderr


def test_history_with_cas_operation_requires_register_model(tmp_path: Path) -> None:
    history = [WRITE, Operation("c", Cas(b"a", b"1", b"2"), 2, 3, RecordedOutcome.OK, WriteResult())]
    assert run(tmp_path, history, "--model", "register").exit_code == 0
    result = run(tmp_path, history)
    assert result.exit_code == 2
    assert "not an operation of a key-value store" in result.stderr


@pytest.mark.parametrize("line", ["{}", "nonsense", json.dumps({"client": "c", "op": "put"})])
def test_malformed_history_line_exits_2_with_line_number(tmp_path: Path, line: str) -> None:
    path = tmp_path / "history.jsonl"
    path.write_text("".join(write_history(LINEARIZABLE)) + line)
    result = CliRunner().invoke(main, ["verify", str(path)])
    assert result.exit_code == 2
    assert "line 3: " in result.stderr


def test_missing_or_binary_history_file_exits_2(tmp_path: Path) -> None:
    assert CliRunner().invoke(main, ["verify", str(tmp_path / "none")]).exit_code == 2
    path = tmp_path / "binary"
    path.write_bytes(b"\xff\xfe\n")
    assert CliRunner().invoke(main, ["verify", str(path)]).exit_code == 2


def test_non_linearizable_history_from_stdin_exits_1() -> None:
    result = CliRunner().invoke(main, ["verify", "-"], input="".join(write_history(NOT_LINEARIZABLE)))
    assert result.exit_code == 1
