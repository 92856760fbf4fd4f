"""Run the examples in docs/guide/clients.md and coordination.md."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client
from raftkv.testing import LocalCluster

DOCUMENT = Path(__file__).parents[3] / "docs" / "guide" / "clients.md"
ENDPOINTS = "http://127.0.0.1:8001,http://127.0.0.1:8002"


def test_the_examples_run(
    raftkv_cluster: LocalCluster, raftkv_client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    namespace: dict[str, Any] = {}
    text = DOCUMENT.read_text().replace(ENDPOINTS, raftkv_cluster.endpoints)
    blocks = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    assert len(blocks) == 12
    for number, block in enumerate(blocks, 1):
        exec(compile(block, f"docs/guide/clients.md, example {number}", "exec"), namespace)
    namespace["test_my_program_survives_the_leader"](raftkv_cluster, raftkv_client)


def test_the_examples_of_coordination_run(raftkv_client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    page = DOCUMENT.with_name("coordination.md").read_text()
    for example in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
        exec(example, {"client": raftkv_client})
    assert raftkv_client.get("sent/{mail}").text == "1"
    assert "passed round 3" in capsys.readouterr().out
