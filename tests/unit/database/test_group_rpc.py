"""Tests for the RPC protocol between groups, which must stay compatible with earlier releases."""

import inspect
from math import inf
from typing import Any

import pytest

from raftkv.database.sharding.groups import _RPC_METHODS, GroupClient, GroupStateResponse
from raftkv.errors import BadRequest
from raftkv.state_machine.engine.sharding.copying import ShardMetadataPage, ShardRowChunk
from raftkv.state_machine.engine.sharding.state import GroupMembershipStatus
from tests.support.database.sharded import ShardedStore

# The methods of release 0.11.0, each with its arguments in the order in which they are sent.
RELEASED_METHODS = {
    "state": "",
    "table": "",
    "is_empty": "",
    "steps": "home_cluster_id encoded_steps",
    "pinned": "shards",
    "pins": "",
    "level": "",
    "rows": "shards after target_level",
    "results": "shards after are_frozen",
    "changes": "shards since",
    "freeze": "home_cluster_id shard_epochs since copy_started_at_ms level_and_cursor",
    "rest": "shard_epochs copy_started_at_ms after target_level _with_results",
    "left": "shards after",
    "accounts": "",
    "accounts_version": "",
    "keep": "table accounts",
    "report": "cluster_id home_cluster_id urls",
    "fence": "replaced_cluster_id",
}


class RecordingChannel:
    """A ``GroupRpcChannel`` that records each call and returns ``result``."""

    def __init__(self, result: object) -> None:
        self.result = result
        self.calls: list[tuple[object, ...]] = []

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        self.calls.append((method, *arguments))
        return self.result


@pytest.mark.parametrize("name", RELEASED_METHODS)
def test_rpc_method_keeps_released_positional_arguments(name: str) -> None:
    """Arguments are sent by position, so they must be positional-only. Later ones must be optional."""
    _, *arguments, deadline = inspect.signature(_RPC_METHODS[name]).parameters.values()
    required = [argument.name for argument in arguments if argument.default is argument.empty]
    assert required == RELEASED_METHODS[name].split()
    assert all(argument.kind is argument.POSITIONAL_ONLY for argument in arguments)
    assert deadline.name == "deadline"
    assert hasattr(GroupClient, _RPC_METHODS[name].__name__)


def test_rpc_results_keep_released_field_order() -> None:
    """Results are sent as arrays, so the order of their fields is part of the protocol."""
    assert (
        " ".join(GroupStateResponse._fields)
        == "cluster_id urls encoded_shard_state restored_revision table_version accounts_version"
    )
    assert " ".join(ShardRowChunk._fields) == "rows leases revision time_ms next_cursor is_last"
    assert " ".join(ShardMetadataPage._fields) == "chunks next_cursor frozen_at_by_shard next_lease_id"


async def test_group_client_sends_wire_name_and_arguments_and_decodes_result() -> None:
    api = RecordingChannel(1)
    status = await GroupClient(api).announce_group("incarnation", "home", ["http://a"], deadline=inf)
    assert api.calls == [("report", "incarnation", "home", ["http://a"])]
    assert status is GroupMembershipStatus.MEMBER


@pytest.mark.parametrize(
    "name", ["call", "_try_store_table_and_accounts", "_get_home_table_copy", "__init__", "unknown"]
)
async def test_rpc_handler_rejects_internal_and_unknown_methods(name: str) -> None:
    with pytest.raises(BadRequest, match="unknown method"):
        await ShardedStore().admins["g2"].rpc_handler.call(name, deadline=inf)
