"""Tests for the planning and validation that ``raftkv local`` does before it starts any node."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.node.local import plan_node_processes
from raftkv.cli.node.local_groups import resolve_group_directories
from raftkv.cli.node.local_security import LocalSecuritySettings
from raftkv.cli.output import CliError


def test_data_directory_with_different_node_count_is_rejected(tmp_path: Path) -> None:
    for name in ("n1", "n2", "n3"):
        (tmp_path / name).mkdir()
    result = CliRunner().invoke(main, ["local", "--nodes", "5", "--data-dir", str(tmp_path)])
    assert (result.exit_code, "has the data of 3 nodes: use --nodes 3" in result.stderr) == (1, True)


def test_group_layout_must_match_existing_data_except_for_added_groups(tmp_path: Path) -> None:
    data = tmp_path / "one" / "n1", tmp_path / "two" / "g1" / "n1", tmp_path / "two" / "g2" / "n1"
    for directory in data:
        directory.mkdir(parents=True)
    with pytest.raises(CliError, match="has the data of a single group"):
        resolve_group_directories(tmp_path / "one", 2, 1)
    with pytest.raises(CliError, match="has the data of 2 groups: use --groups 2"):
        resolve_group_directories(tmp_path / "two", 1, 1)
    with pytest.raises(CliError, match="two/g1 has the data of 1 nodes"):
        resolve_group_directories(tmp_path / "two", 2, 3)
    assert resolve_group_directories(tmp_path / "one", 1, 1) == {"": tmp_path / "one"}
    assert list(resolve_group_directories(tmp_path / "two", 3, 1)) == ["g1", "g2", "g3"], (
        "so that the store can grow"
    )


def test_secured_nodes_rejoin_over_tls(tmp_path: Path) -> None:
    security = LocalSecuritySettings(tls_paths=(tmp_path, tmp_path, tmp_path))
    for node in plan_node_processes(2, 8001, tmp_path, None, None, security=security):
        assert "--join=https://127.0.0.1:8001,https://127.0.0.1:8002" in node.command


def test_consensus_option_is_passed_to_nodes_only_if_given(tmp_path: Path) -> None:
    for node in plan_node_processes(3, 8001, tmp_path, None, "paxos"):
        assert "--consensus=paxos" in node.command
    for node in plan_node_processes(3, 8001, tmp_path, None, None):
        assert "--consensus" not in " ".join(node.command), "so the file or the environment decides"
