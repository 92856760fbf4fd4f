"""The log of a node's process: one JSON object per line, or readable lines on a terminal."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import DEADLINE_S

ROOT = Path(__file__).parents[3]
# In a process of its own: logging is set up once in a process, and for good.
TALK = """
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


def said(level: str, log_format: str) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-c", TALK, level, log_format],
        cwd=ROOT,
        capture_output=True,
        timeout=DEADLINE_S,
        check=True,
        text=True,
    )
    assert done.stdout == "", "stdout is for what was asked for"
    return done.stderr.splitlines()


def test_json_lines() -> None:
    lines = [json.loads(line) for line in said("info", "json")]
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


def test_the_level_is_kept() -> None:
    events = [json.loads(line)["event"] for line in said("error", "json")]
    assert events == ["failed", "the node stops", "a library failed", "slow: 7 ms"]


def test_console_lines_are_for_people() -> None:
    text = "\n".join(said("debug", "console"))
    for words in ("debug", "from a thread", "the reason", "a library failed"):
        assert words in text
    assert not text.startswith("{")
    assert "password" not in text, "errors don't show variables: they may be secrets"


def test_text_that_is_redirected_has_no_colors() -> None:
    assert not [line for line in said("info", "console") if "\x1b" in line]
