"""The calls between groups are a format: the other group may run an earlier release."""

from __future__ import annotations

import inspect
from math import inf
from typing import Any

import pytest

from raftkv.database.sharding.groups import _RPC_METHODS, GroupClient, GroupStateResponse
from raftkv.errors import BadRequest
from raftkv.state_machine.engine.sharding.copying import ShardMetadataPage, ShardRowChunk
from raftkv.state_machine.engine.shards import GroupMembershipStatus
from tests.support.database.sharded import ShardedStore

# The methods of release 0.1.0, each with its arguments in the order in which they are sent.
RELEASED = {
    "state": "",
    "table": "",
    "is_empty": "",
    "steps": "home_incarnation encoded_steps",
    "pinned": "shards",
    "rows": "shards after",
    "changes": "shards since",
    "freeze": "home_incarnation shard_epochs since copy_started_at_ms",
    "rest": "shard_epochs copy_started_at_ms after",
    "left": "shards after",
    "accounts": "",
    "accounts_version": "",
    "keep": "table accounts",
    "report": "incarnation home_incarnation urls",
    "fence": "incarnation",
}


class Recorder:
    """A ``GroupRpcChannel`` that notes each call, and answers with ``result``."""

    def __init__(self, result: object) -> None:
        self.result = result
        self.calls: list[tuple[object, ...]] = []

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        self.calls.append((method, *arguments))
        return self.result


@pytest.mark.parametrize("name", RELEASED)
def test_a_method_takes_the_released_arguments(name: str) -> None:
    """They can't be passed by name, because only their position is sent."""
    _, *arguments, deadline = inspect.signature(_RPC_METHODS[name]).parameters.values()
    assert [each.name for each in arguments] == RELEASED[name].split()
    assert all(each.kind is each.POSITIONAL_ONLY for each in arguments)
    assert deadline.name == "deadline"
    assert hasattr(GroupClient, _RPC_METHODS[name].__name__)


def test_results_have_the_released_fields() -> None:
    """Results are sent as arrays, so the order of their fields is part of the protocol."""
    assert (
        " ".join(GroupStateResponse._fields)
        == "cluster_id urls encoded_shard_state restored_revision table_version accounts_version"
    )
    assert " ".join(ShardRowChunk._fields) == "rows leases revision time_ms next_cursor is_last"
    assert " ".join(ShardMetadataPage._fields) == "chunks next_cursor frozen_at_by_shard next_lease_id"


async def test_a_client_sends_the_name_and_the_arguments() -> None:
    api = Recorder(1)
    status = await GroupClient(api).announce_group("incarnation", "home", ["http://a"], deadline=inf)
    assert api.calls == [("report", "incarnation", "home", ["http://a"])]
    assert status is GroupMembershipStatus.MEMBER


@pytest.mark.parametrize(
    "name", ["call", "_try_store_table_and_accounts", "_get_home_table_copy", "__init__", "unknown"]
)
async def test_other_methods_can_not_be_called(name: str) -> None:
    with pytest.raises(BadRequest, match="unknown method"):
        await ShardedStore().admins["g2"].rpc_handler.call(name, deadline=inf)
