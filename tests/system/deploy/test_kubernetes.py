"""The script that starts a node in its pod."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.kubernetes import INITIAL_MEMBERS, container, environment

# Instead of raftkv: "health" fails unless the cluster is there, and "serve" shows its options.
RAFTKV = """#!/bin/sh
case $1 in
  health) [ -n "$CLUSTER_IS_READY" ] ;;
  *) echo "$1 cluster=$RAFTKV_CLUSTER join=$RAFTKV_JOIN" ;;
esac
"""


@pytest.mark.parametrize(
    ("pod", "more", "started"),
    [
        ("raftkv-1", {}, f"serve cluster={INITIAL_MEMBERS} join="),
        ("raftkv-1", {"CLUSTER_IS_READY": "1"}, f"serve cluster={INITIAL_MEMBERS} join=https://raftkv:8000"),
        ("raftkv-3", {}, "serve cluster= join=https://raftkv:8000"),
    ],
    ids=["a new cluster", "a pod that lost its disk", "a further pod"],
)
def test_how_a_pod_starts(pod: str, more: dict[str, str], started: str, tmp_path: Path) -> None:
    program = tmp_path / "raftkv"
    program.write_text(RAFTKV)
    program.chmod(0o700)
    env = {**environment(pod), **more, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    command = [*container()["command"], *container()["args"]]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == started
