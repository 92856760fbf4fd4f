"""Tests that the commands that start processes escape users' text exactly once."""

import pytest

from raftkv import Client
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import run

TEXT = "a\x1b]0;x\x07\nforged"
ESCAPED = r"a\x1b]0;x\x07\nforged"


def check(node: RestNode, capfd: pytest.CaptureFixture[str], *arguments: str) -> None:
    errors = run(node, *arguments).stderr + capfd.readouterr().err
    assert ESCAPED in errors
    assert errors.replace("\n", "").isprintable()
    assert "\nforged" not in errors
    assert r"\\x1b" not in errors


@pytest.mark.parametrize("command", ["true", "false", TEXT], ids=["done", "failed", "missing"])
def test_log_of_queue_worker(node: RestNode, capfd: pytest.CaptureFixture[str], command: str) -> None:
    with Client(node.url, learn=False) as client:
        client.queue(TEXT).put("v")
    check(node, capfd, "queue", "work", TEXT, "--max-jobs", "1", "--max-attempts", "1", "--", command)


def test_warnings_and_errors_of_exec(node: RestNode, capfd: pytest.CaptureFixture[str]) -> None:
    with Client(node.url, learn=False) as client:
        client.put("same/a.b" + TEXT, "1")
        client.put("same/a_b" + TEXT, "2")
    check(node, capfd, "exec", "--prefix", "same/", "--", "true")
    check(node, capfd, "exec", "--prefix", f"{TEXT}/", "--", "true")
    check(node, capfd, "exec", "--prefix", "other/", "--", TEXT)
