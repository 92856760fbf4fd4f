"""Tests for the JSON and console log formats of a node's process."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tools.harness.waiting import DEADLINE_S

ROOT = Path(__file__).parents[3]
# Runs in a subprocess, because configuring logging is global and permanent.
LOGGING_PROGRAM = """
import logging, sys, threading
from raftkv.base import logs

logger = logs.get_logger("raftkv.before")
logs.configure_logging(sys.argv[1], "n1", console=sys.argv[2] == "console")
logger.debug("debug")
logger.info("info", peer="n2", value=b"\\xff", text="two\\nlines, a snowman \\u2603")
thread = threading.Thread(target=logger.warning, args=("from a thread",))
thread.start()
thread.join()
def fail(secret):
    raise ValueError("the reason")

try:
    fail("pass" + "word")
except ValueError as error:
    logger.exception("failed")
    logger.error("the node stops", exc_info=error)
    logging.getLogger("aiohttp.server").exception("a library failed")
logging.getLogger("aiohttp.server").info("a library talks")
logging.getLogger("asyncio").warning("slow: %d ms", 7)
"""


def capture_log_lines(level: str, log_format: str) -> list[str]:
    result = subprocess.run(
        [sys.executable, "-c", LOGGING_PROGRAM, level, log_format],
        cwd=ROOT,
        capture_output=True,
        timeout=DEADLINE_S,
        check=True,
        text=True,
    )
    assert result.stdout == "", "stdout is for what was asked for"
    return result.stderr.splitlines()


def test_each_json_log_line_is_object_with_level_node_and_timestamp() -> None:
    lines = [json.loads(line) for line in capture_log_lines("info", "json")]
    assert [(line["event"], line["level"]) for line in lines] == [
        ("info", "info"),
        ("from a thread", "warning"),
        ("failed", "error"),
        ("the node stops", "error"),
        ("a library failed", "error"),
        ("slow: 7 ms", "warning"),
    ]
    assert all(line["node"] == "n1" for line in lines)
    assert all(line["timestamp"].endswith("Z") for line in lines)
    assert lines[0]["peer"] == "n2"
    assert lines[0]["text"] == "two\nlines, a snowman \u2603"
    assert all("the reason" in line["exception"] for line in lines[2:5])
    assert lines[5]["logger"] == "asyncio"


def test_error_level_hides_less_severe_raftkv_events_but_keeps_library_warnings() -> None:
    events = [json.loads(line)["event"] for line in capture_log_lines("error", "json")]
    assert events == ["failed", "the node stops", "a library failed", "slow: 7 ms"]


def test_console_log_is_plain_text_and_omits_local_variables_from_tracebacks() -> None:
    text = "\n".join(capture_log_lines("debug", "console"))
    for words in ("debug", "from a thread", "the reason", "a library failed"):
        assert words in text
    assert not text.startswith("{")
    assert "password" not in text, "errors don't show variables: they may be secrets"


def test_redirected_console_log_has_no_color_codes() -> None:
    assert not [line for line in capture_log_lines("info", "console") if "\x1b" in line]


def capture_journal(file: Path, *arguments: str, is_journal: bool = True) -> tuple[int, list[str]]:
    """Run Python with ``file`` as stderr, and return its exit code and the lines."""
    with file.open("w") as stream:
        status = (file if is_journal else file.parent).stat()
        environment = {**os.environ, "JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
        command = [sys.executable, *arguments]
        result = subprocess.run(
            command, cwd=ROOT, env=environment, stderr=stream, timeout=DEADLINE_S, check=False
        )
    return result.returncode, file.read_text().splitlines()


def test_journal_gets_priority_before_each_json_line(tmp_path: Path) -> None:
    _, lines = capture_journal(tmp_path / "log", "-c", LOGGING_PROGRAM, "debug", "json")
    priorities = {(json.loads(line[3:])["level"], line[:3]) for line in lines}
    assert priorities == {("debug", "<7>"), ("info", "<6>"), ("warning", "<4>"), ("error", "<3>")}


def test_journal_gets_priority_on_each_line_of_traceback(tmp_path: Path) -> None:
    _, lines = capture_journal(tmp_path / "log", "-c", LOGGING_PROGRAM, "error", "console")
    assert "<3>ValueError: the reason" in lines
    assert {line[:3] for line in lines} == {"<3>", "<4>"}


def test_inherited_journal_variable_adds_no_priority(tmp_path: Path) -> None:
    _, lines = capture_journal(tmp_path / "log", "-c", LOGGING_PROGRAM, "info", "json", is_journal=False)
    assert {line[0] for line in lines} == {"{"}


@pytest.mark.parametrize(
    ("command", "exit_code"),
    [
        ("serve --data-dir unused --listen x", 78),
        ("--config missing serve", 2),
        ("backup --retain long x", 2),
    ],
)
def test_journal_gets_fatal_errors_as_errors(command: str, exit_code: int, tmp_path: Path) -> None:
    code, lines = capture_journal(tmp_path / "log", "-m", "raftkv", *command.split())
    assert code == exit_code
    assert lines[-1].startswith("<3>Error: ")
    assert {line[:3] for line in lines} == {"<3>"}


def test_journal_gets_warnings_and_crashes_of_other_commands(tmp_path: Path) -> None:
    program = """
import logging
from raftkv.cli import client_log, main
from raftkv.cli.backup import reporting

def run(**_):
    reporting.print_warning("backup")
    with client_log.show_client_warnings():
        logging.getLogger("raftkv.client").error("worker")
    raise KeyError("bug")

main.get_command(None, "status").callback = run
main(["status"])
"""
    code, lines = capture_journal(tmp_path / "log", "-c", program)
    assert code == 1
    assert [*lines[:2], lines[-1]] == ["<4>Warning: backup", "<3>worker", "<3>KeyError: 'bug'"]


def test_journal_gets_interpreter_warnings_of_node_as_warnings(tmp_path: Path) -> None:
    program = """
import warnings
from raftkv.base import logs

logs.configure_logging("info", "n1", console=False)
warnings.warn("from a library", RuntimeWarning)
"""
    _, (line,) = capture_journal(tmp_path / "log", "-c", program)
    assert line.startswith("<4>")
    assert "RuntimeWarning: from a library" in json.loads(line[3:])["event"]


def test_journal_gets_schedulers_warning_about_missing_command(tmp_path: Path) -> None:
    command = "cron --endpoints http://127.0.0.1:1 --timeout 50ms nightly @daily -- no-such-command"
    program = f"""
from unittest.mock import patch
from raftkv.cli import main

with patch("raftkv.cli.coordination.cron.show_client_warnings", side_effect=SystemExit):
    main({command.split()})
"""
    _, lines = capture_journal(tmp_path / "log", "-c", program)
    assert lines[0].startswith("<4>Warning: command 'no-such-command' not found")
