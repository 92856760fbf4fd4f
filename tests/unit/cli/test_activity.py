"""``raftkv top`` and ``raftkv slow``."""

from __future__ import annotations

import pytest

from raftkv.api.http import request_stats
from raftkv.server.warnings import build_slow_disk_warning
from tests.support.api.node import RestNode
from tests.support.api.statuses import LEADER_STATUS
from tests.support.cli.run_commands import run


@pytest.mark.parametrize("command", ["top", "slow", "status"])
def test_a_slow_disk_is_named(node: RestNode, command: str) -> None:
    node.service.status_report = LEADER_STATUS | {"warnings": build_slow_disk_warning("n1", 251.2)}
    assert "Slow disk on n1: its last fsync took 251 ms" in run(node, command).stderr


@pytest.mark.parametrize("command", ["top", "slow"])
def test_a_key_cannot_control_the_terminal(
    node: RestNode, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_stats, "SLOW_THRESHOLD_S", 0)
    run(node, "put", "a\nb/k", "v")
    assert "a\\nb/" in run(node, command).stdout


@pytest.mark.parametrize("command", ["top", "slow"])
@pytest.mark.parametrize(("key", "shown"), [("a\udcffb/k", r"a\xffb/"), (r"a\xffb/k", r"a\\xffb/")])
def test_a_key_is_escaped_as_in_a_list(
    node: RestNode, command: str, key: str, shown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_stats, "SLOW_THRESHOLD_S", 0)
    run(node, "put", key, "v")
    assert shown in run(node, command).stdout
    assert shown in run(node, "list").stdout
