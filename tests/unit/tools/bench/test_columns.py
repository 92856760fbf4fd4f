"""Tests for the stores that ``scripts/bench workloads`` compares in each group."""

import argparse
from pathlib import Path

import pytest

from tools.bench.workloads.bench import GROUPS, choose_programs
from tools.bench.workloads.store import ETCD, NEW, OLD, UNSECURED

PROGRAMS = {NEW: Path("new"), ETCD: Path("etcd"), OLD: Path("old")}


@pytest.mark.parametrize(
    ("group", "expected"),
    [("client", PROGRAMS), ("secured", PROGRAMS | {UNSECURED: Path("new")})],
)
def test_only_secured_group_runs_this_checkout_twice(group: str, expected: dict[str, Path]) -> None:
    _, make_rows = GROUPS[group]
    assert choose_programs(group, make_rows(argparse.Namespace()), PROGRAMS) == expected
