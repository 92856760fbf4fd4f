"""Support for ``?replicated=all``: waiting until every member has applied a write.

These functions run after the write has been applied, so they report a missing confirmation as
``NotReplicated`` with the outcome ``applied``.

A *group* is one of the Raft clusters of a sharded store. In an unsharded store, ``local_shard_state`` is
None, and "this group" is the whole cluster.
"""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import cast

from raftkv.api.http.parameters import choice_param
from raftkv.api.http.request import Request
from raftkv.errors import NotReplicated, Outcome, RaftkvError

REPLICATED = replace(
    choice_param(
        "replicated",
        ("majority", "all"),
        "majority",
        "`all`: respond when every member has applied the write, so that even their stale reads show it. "
        "With shards, these are the members of the group that has the key now",
    ),
    errors=(NotReplicated,),
)

# To have another group confirm all of its earlier writes, a node sends an empty batch to this route.
_CONFIRMATION_ROUTE = "POST /v1/batch?replicated=all"
_ERROR_MESSAGE_PREFIX = "the write was applied, but "


async def wait_for_replication(request: Request, revision: int) -> None:
    """Wait until this group's members have applied the write, if the request has ``replicated=all``.

    This node has already applied the write, at ``revision``. Raises ``NotReplicated``.
    """
    if request[REPLICATED] != "all":
        return
    local_node = request.database.node_interface
    local_group = request.database.sharding.local_shard_state
    if unconfirmed_members := await local_node.wait_for_members_to_apply(request.deadline):
        members_phrase = (
            f"member{'s' if len(unconfirmed_members) > 1 else ''} {', '.join(unconfirmed_members)}"
        )
        group_suffix = "" if local_group is None else f" of group {local_group.group_name}"
        when = "before this node stopped" if local_node.stopping else "in time"
        reason = f"{members_phrase}{group_suffix} did not confirm it {when}"
        if catching_up := [node for node in unconfirmed_members if local_node.is_catching_up(node)]:
            reason += f" (catching up: {', '.join(catching_up)})"
        raise _make_not_replicated_error(
            [reason], unconfirmed_members, [] if local_group is None else [local_group.group_name], revision
        )


async def wait_for_replication_in_groups(request: Request, groups: Collection[str], revision: int) -> None:
    """Wait until the members of ``groups`` have applied a batch, if the request has ``replicated=all``.

    The groups are queried concurrently. Raises ``NotReplicated``.
    """
    local_group = request.database.sharding.local_shard_state
    if request[REPLICATED] != "all" or local_group is None:
        return
    group_names = sorted(groups)
    confirmations = (
        wait_for_replication(request, revision)
        if name == local_group.group_name
        else request.context.forwarder.call_group(
            request, name, {"ops": []}, method_and_path=_CONFIRMATION_ROUTE
        )
        for name in group_names
    )
    results = await asyncio.gather(*confirmations, return_exceptions=True)

    reasons: list[str] = []
    unconfirmed_members: list[str] = []
    failed_groups: list[str] = []
    for group_name, result in zip(group_names, results, strict=True):
        if isinstance(result, NotReplicated):
            failed_groups.append(group_name)
            reasons.append(result.detail.removeprefix(_ERROR_MESSAGE_PREFIX))
            unconfirmed_members += cast(list[str], result.extra["members"])
        elif isinstance(result, RaftkvError):
            failed_groups.append(group_name)
            reasons.append(f"group {group_name} could not confirm it ({result.title.lower()})")
        elif isinstance(result, BaseException):
            raise result
    if failed_groups:
        raise _make_not_replicated_error(reasons, unconfirmed_members, failed_groups, revision)


def _make_not_replicated_error(
    reasons: Sequence[str], members: Sequence[str], groups: Sequence[str], revision: int
) -> NotReplicated:
    extra: dict[str, object] = {"members": list(members), "revision": revision}
    if groups:
        extra["groups"] = list(groups)
    return NotReplicated(_ERROR_MESSAGE_PREFIX + ", and ".join(reasons), outcome=Outcome.APPLIED, extra=extra)
