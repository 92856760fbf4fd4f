"""``?replicated=all``: after a write, wait until every member has applied it (decision 107).

The write is applied before this module is called. So every error is ``NotReplicated``, with the outcome
``applied``.
"""

from __future__ import annotations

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

# An empty batch from another group only asks for the confirmation of all earlier writes.
_CONFIRMATION_ROUTE = "POST /v1/batch?replicated=all"
_APPLIED_PREFIX = "the write was applied, but "


async def wait_for_replication(request: Request, revision: int) -> None:
    """Wait until this group's members have applied the write, if the request asks for that.

    This node has already applied it, at ``revision``. Raises ``NotReplicated``.
    """
    if request[REPLICATED] != "all":
        return
    service = request.database.service
    shards = request.database.sharding.shards
    if missing := await service.wait_for_members_to_apply(request.deadline):
        names = f"member{'s' if len(missing) > 1 else ''} {', '.join(missing)}"
        group = "" if shards is None else f" of group {shards.group}"
        when = "before this node stopped" if service.stopping else "in time"
        reason = f"{names}{group} did not confirm it {when}"
        raise _not_replicated_error([reason], missing, [] if shards is None else [shards.group], revision)


async def wait_for_replication_in_groups(request: Request, groups: Collection[str], revision: int) -> None:
    """Like ``wait_for_replication``, for a batch that ``groups`` of a sharded store have applied. Asks them in
    parallel.
    """
    shards = request.database.sharding.shards
    if request[REPLICATED] != "all" or shards is None:
        return
    names = sorted(groups)
    asked = (
        wait_for_replication(request, revision)
        if name == shards.group
        else request.context.forwarder.call_group(request, name, {"ops": []}, route=_CONFIRMATION_ROUTE)
        for name in names
    )
    reasons = list[str]()
    members = list[str]()
    failed = list[str]()
    for name, found in zip(names, await asyncio.gather(*asked, return_exceptions=True), strict=True):
        if isinstance(found, NotReplicated):
            reasons.append(found.detail.removeprefix(_APPLIED_PREFIX))
            members += cast(list[str], found.extra["members"])
        elif isinstance(found, RaftkvError):
            reasons.append(f"group {name} could not confirm it ({found.title.lower()})")
        elif isinstance(found, BaseException):
            raise found
        else:
            continue
        failed.append(name)
    if failed:
        raise _not_replicated_error(reasons, members, failed, revision)


def _not_replicated_error(
    reasons: Sequence[str], members: Sequence[str], groups: Sequence[str], revision: int
) -> NotReplicated:
    extra: dict[str, object] = {"members": list(members), "revision": revision}
    if groups:
        extra["groups"] = list(groups)
    return NotReplicated(_APPLIED_PREFIX + ", and ".join(reasons), outcome=Outcome.APPLIED, extra=extra)
