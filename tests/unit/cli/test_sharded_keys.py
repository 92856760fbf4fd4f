"""Tests for ``list --after`` and ``delete --prefix`` in a sharded store."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.api.groups import GroupPair
from tests.support.cli.run_commands import run
from tests.support.virtual_time import MemoryLoop

pytestmark = pytest.mark.slow
KEYS = ["s", "s/1", "s/2", "s/{k}1", "s/{k}2", "t"]


@pytest.fixture
def groups(command_loop: MemoryLoop) -> Iterator[GroupPair]:
    with closing(GroupPair(command_loop)) as groups:
        groups.move("g2")
        for key in KEYS:
            assert groups.request(groups.home, "PUT", f"/v1/kv/{key}", b"v").status == 201
        yield groups


def list_keys(groups: GroupPair, *options: str) -> list[str]:
    return run(groups.home, "list", "--keys-only", *options).output.split()


def test_list_continues_after_key(groups: GroupPair) -> None:
    assert list_keys(groups, "s/", "--after", "s/1", "--limit", "2") == ["s/2", "s/{k}1"]
    assert list_keys(groups, "s/", "--after", "s/{k}1", "--reverse") == ["s/2", "s/1"]
    assert run(groups.home, "list", "--after", "s", "--count").exit_code == 2


def test_prefix_is_deleted_in_all_groups(groups: GroupPair) -> None:
    result = run(groups.other, "delete", "--prefix", "s/")
    assert (result.exit_code, result.output) == (0, "deleted 4 keys (across shards)\n")
    assert list_keys(groups) == ["s", "t"]


def test_idempotency_key_is_refused_only_across_shards(groups: GroupPair) -> None:
    result = run(groups.home, "delete", "--prefix", "s/", "--idempotency-key", "a")
    assert (result.exit_code, "nothing was deleted" in result.output) == (1, True)
    assert list_keys(groups) == KEYS
    result = run(groups.home, "delete", "--prefix", "s/{k}", "--idempotency-key", "a")
    assert result.output.startswith("deleted 2 keys (revision")
