"""The manifests for Kubernetes."""

from __future__ import annotations

from pathlib import Path

import kubernetes_validate
import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.node import serve
from tests.support.kubernetes import INITIAL_MEMBERS, PEERS, documents, environment

OLDEST, NEWEST = "1.25", "1.37"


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


def test_raftkv_understands_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    given: dict[str, object] = {}
    monkeypatch.setattr(serve, "_serve", lambda options, _: given.update(options))
    env = {**environment("raftkv-1"), "RAFTKV_LISTEN": "0.0.0.0:8000", "RAFTKV_PEER_LISTEN": "0.0.0.0:9000"}
    result = CliRunner().invoke(main, ["serve"], env=env)
    assert result.exit_code == 0, result.output
    assert (given["node_id"], given["data_dir"]) == ("raftkv-1", Path("/data/raftkv"))
    assert given["cluster"] == INITIAL_MEMBERS
    assert given["advertise_peer"] == f"raftkv-1.{PEERS}"
