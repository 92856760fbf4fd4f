"""Tests for how the benchmarks locate the etcd binary."""

import sysconfig
from pathlib import Path

import pytest

from tools.bench.common.etcd import find_etcd, running_etcd_cluster
from tools.bench.common.harness import Host, RunError


@pytest.mark.parametrize("is_named", [False, True])
def test_find_etcd_prefers_env_variable_then_path_outside_virtualenv(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_named: bool
) -> None:
    on_path = tmp_path / "etcd"
    named = tmp_path / "newer"
    on_path.touch(0o755)
    named.touch(0o755)
    monkeypatch.setenv("PATH", f"{sysconfig.get_path('scripts')}:{tmp_path}")
    monkeypatch.setenv("ETCD", str(named) if is_named else "")
    assert find_etcd() == (named if is_named else on_path)


async def test_missing_configured_etcd_binary_raises_instead_of_falling_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ETCD", "/missing/etcd")
    with pytest.raises(RunError, match="no program /missing/etcd"):
        async with running_etcd_cluster(tmp_path, [Host()]):
            pass
