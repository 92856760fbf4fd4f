"""Tests for ``raftkv top`` and ``raftkv slow``."""

import pytest

from raftkv.api.stats import request_stats
from raftkv.server.warnings import build_slow_disk_warning
from tests.support.api.node import RestNode
from tests.support.api.statuses import LEADER_STATUS
from tests.support.cli.run_commands import run


@pytest.mark.parametrize("command", ["top", "slow", "status"])
def test_top_slow_and_status_print_slow_disk_warning(node: RestNode, command: str) -> None:
    node.service.status_report = LEADER_STATUS | {"warnings": build_slow_disk_warning("n1", 251.2)}
    assert "Slow disk on n1: its last fsync took 251 ms" in run(node, command).stderr


@pytest.mark.parametrize("command", ["top", "slow"])
def test_top_and_slow_escape_newline_in_key(
    node: RestNode, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_stats, "SLOW_THRESHOLD_S", 0)
    run(node, "put", "a\nb/k", "v")
    assert "a\\nb/" in run(node, command).stdout


@pytest.mark.parametrize("command", ["top", "slow"])
@pytest.mark.parametrize(("key", "shown"), [("a\udcffb/k", r"a\xffb/"), (r"a\xffb/k", r"a\\xffb/")])
def test_top_and_slow_escape_keys_like_list_command(
    node: RestNode, command: str, key: str, shown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_stats, "SLOW_THRESHOLD_S", 0)
    run(node, "put", key, "v")
    assert shown in run(node, command).stdout
    assert shown in run(node, "list").stdout
