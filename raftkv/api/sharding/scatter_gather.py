"""Lists that span several groups. Each group gets the user's request, and answers for its own shards.

Each part is from one revision of its group; the whole isn't from one moment. The parts are read again unless
every shard is in exactly one of them, since a shard may move meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from raftkv.api.http.parameters import CONSISTENCY, MAX_STALENESS, MIN_REVISION
from raftkv.api.http.request import Request
from raftkv.api.sharding.forwarding import RetryBackoff
from raftkv.base.cluster_id import SERVED_SHARDS_HEADER
from raftkv.errors import NoQuorum, RaftkvError, ShardMoved
from raftkv.state_machine.store.ring import SHARDS

T = TypeVar("T")


async def gather_from_groups(
    request: Request, read: Callable[[], Awaitable[T]], decode: Callable[[dict[str, Any]], T]
) -> list[T]:
    """Return each group's part, as fresh as ``request`` requires. A forwarded request gets only this group's.

    ``read`` returns this group's part, and is called after ``Request.ensure_fresh``. ``decode`` returns the part
    in another group's response. Raises their errors, the errors that groups answer with, and ``NoQuorum``.
    """
    sharding = request.database.sharding
    if sharding.shards is None:
        await request.ensure_fresh()
        own = await read()

        # A lagging node may have learned about the shards during either call.
        if request.database.sharding.shards is None:
            return [own]

    # Each group has its own revisions, so ``min_revision`` is replaced by a read of the current state, which
    # includes all of them.
    if request[MIN_REVISION]:
        request.override_param(MIN_REVISION, None)
        if request[CONSISTENCY] == "stale":
            request.override_param(CONSISTENCY, None)
            request.override_param(MAX_STALENESS, None)
    attempts = RetryBackoff(request.deadline)
    while True:
        freshness = await request.ensure_fresh()
        layout = sharding.layout
        own = await read()
        if layout == sharding.layout:
            if request.is_forwarded:
                request.exchange.extra_headers[SERVED_SHARDS_HEADER] = layout.serving.hex()
                return [own]
            answers, failure = await _query_other_groups(
                request, include_empty_groups=attempts.failed_attempts > 0
            )
            served = [bytes.fromhex(headers[SERVED_SHARDS_HEADER.lower()]) for _, headers in answers]
            if list(map(sum, zip(layout.serving, *served, strict=True))) == [1] * SHARDS:
                if freshness.staleness_ms is not None:
                    others_ms = [float(headers["raftkv-staleness-ms"]) for _, headers in answers]
                    request.freshness = freshness._replace(
                        staleness_ms=max([freshness.staleness_ms, *others_ms])
                    )
                return [own, *(decode(document) for document, _ in answers)]
            if failure is not None:
                raise failure
        if not await attempts.wait_before_retry():
            raise NoQuorum(
                "some keys are served by no group at the moment: shards are moving", retry_after_ms=100
            )


async def _query_other_groups(
    request: Request, *, include_empty_groups: bool
) -> tuple[list[Any], RaftkvError | None]:
    """Return the answers of the other groups that own shards, and the error of an owner that has failed.

    With ``everyone``, groups without shards are asked, too, because the table may be out of date.
    """
    table = request.database.sharding.table
    shards = request.database.sharding.shards

    # The table is missing if this group has joined a moment ago.
    if table is None or shards is None:
        return [], None
    owners = {owner.group for owner in table.owners}
    names = [
        name for name in table.groups if name != shards.group and (include_empty_groups or name in owners)
    ]
    asked = (request.context.forwarder.call_group(request, name) for name in names)
    answers: list[Any] = []
    failure = None
    for name, found in zip(names, await asyncio.gather(*asked, return_exceptions=True), strict=True):
        if not isinstance(found, BaseException):
            answers.append(found)
        elif not isinstance(found, RaftkvError):
            raise found
        elif name in owners and not isinstance(found, ShardMoved):
            failure = found
    return answers, failure
