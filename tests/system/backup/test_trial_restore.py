"""``raftkv snapshot verify --restore``: a backup is restored to a real cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.embedding import Node
from tests.support.logs import capture_logs
from tests.unit.cli.test_restore import content, run
from tests.unit.kv.test_restore import advanced

KEYS = 1_000  # without the one that has a lease


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    with capture_logs():
        yield


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "today.snap"
    path.write_bytes(content(advanced()))
    return path


def test_the_restored_cluster_has_all_keys(file: Path) -> None:
    result = run("snapshot", "verify", "--restore", file, "--output", "json")
    assert result.exit_code == 0, result.output
    restored = json.loads(result.output)["restored"]
    assert (restored["nodes"], restored["compared_keys"]) == (3, KEYS)


def test_a_cluster_with_other_keys_is_noticed(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    barrier = Node.barrier

    async def write(node: Node, **options: Any) -> None:
        await barrier(node, **options)
        async with node.client() as client:
            await client.put("1", b"changed")

    monkeypatch.setattr(Node, "barrier", write)
    result = run("snapshot", "verify", "--restore", file)
    assert result.exit_code == 1
    assert "of the restored cluster has other keys than the backup" in result.output
