"""The manifests for Kubernetes, and the script that starts a node in its pod."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.node import serve

MANIFESTS = Path(__file__).parents[3] / "deploy" / "kubernetes" / "raftkv.yaml"
OLDEST, NEWEST = "1.25", "1.37"
# Instead of raftkv: "health" fails unless the cluster is there, and "serve" shows its options.
RAFTKV = """#!/bin/sh
case $1 in
  health) [ -n "$CLUSTER_IS_READY" ] ;;
  *) echo "$1 cluster=$RAFTKV_CLUSTER join=$RAFTKV_JOIN" ;;
esac
"""
PEERS = "raftkv-peers.default.svc:9000"
INITIAL_MEMBERS = ",".join(f"raftkv-{n}=raftkv-{n}.{PEERS}" for n in range(3))


def documents() -> dict[str, dict[str, Any]]:
    """By kind and name."""
    found = yaml.safe_load_all(MANIFESTS.read_text())
    return {f"{each['kind']} {each['metadata']['name']}": each for each in found}


def container() -> dict[str, Any]:
    pod = documents()["StatefulSet raftkv"]["spec"]["template"]["spec"]
    (found,) = pod["containers"]
    return dict(found)


def environment(pod: str) -> dict[str, str]:
    """That of the container in ``pod``. A variable can refer to earlier ones."""
    fields, found = {"metadata.name": pod, "metadata.namespace": "default"}, {}
    for each in container()["env"]:
        value = each["value"] if "value" in each else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        found[each["name"]] = re.sub(r"\$\((\w+)\)", lambda match: found[match[1]], value)
    return found


@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_manifests_follow_the_schema(version: str) -> None:
    for document in documents().values():
        kubernetes_validate.validate(document, version, strict=True)


def test_parts_refer_to_each_other() -> None:
    found = documents()
    pods = found["StatefulSet raftkv"]["spec"]
    labels = pods["template"]["metadata"]["labels"]
    peers = found[f"Service {pods['serviceName']}"]["spec"]
    assert (peers["clusterIP"], peers["publishNotReadyAddresses"]) == ("None", True)
    for name in ("Service raftkv", "Service raftkv-peers"):
        assert found[name]["spec"]["selector"] == labels
    for name in ("StatefulSet raftkv", "PodDisruptionBudget raftkv"):
        assert found[name]["spec"]["selector"]["matchLabels"] == labels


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


def test_raftkv_understands_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    given: dict[str, object] = {}
    monkeypatch.setattr(serve, "_serve", lambda options, _: given.update(options))
    env = {**environment("raftkv-1"), "RAFTKV_LISTEN": "0.0.0.0:8000", "RAFTKV_PEER_LISTEN": "0.0.0.0:9000"}
    result = CliRunner().invoke(main, ["serve"], env=env)
    assert result.exit_code == 0, result.output
    assert (given["node_id"], given["data_dir"]) == ("raftkv-1", Path("/data/raftkv"))
    assert given["cluster"] == INITIAL_MEMBERS
    assert given["advertise_peer"] == f"raftkv-1.{PEERS}"
