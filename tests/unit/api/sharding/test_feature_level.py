"""Tests for forwarding between groups with different feature levels."""

from contextlib import closing

import pytest

from raftkv.state_machine.commands.operations import Increment
from tests.support.api.groups import KEY, GroupPair
from tests.support.state_machine.next_release import NEXT_LEVEL, next_release
from tests.support.virtual_time import MemoryLoop


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("path", "field"), [("/v1/txn", "then"), ("/v1/batch", "ops")])
def test_forwarded_operation_is_rejected_if_owning_group_is_not_upgraded_to_support_it(
    loop: MemoryLoop, path: str, field: str
) -> None:
    body = {field: [{"increment": {"key": KEY}}]}
    with next_release(Increment), closing(GroupPair(loop)) as groups:
        assert groups.request(groups.home, "POST", path, body).status == 200
        groups.move("g2")
        groups.other.service.machine.feature_level = NEXT_LEVEL - 1
        assert b"upgrade_unfinished" in groups.request(groups.home, "POST", path, body).body
        assert groups.request(groups.home, "GET", f"/v1/kv/{KEY}").body == b"1"
