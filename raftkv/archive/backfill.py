"""Fetches the changes that a node has missed, because it is new, got a snapshot, or lost its archive. It asks
the other members for pages of their archives, from the newest to the oldest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec import DecodeError
from msgspec.msgpack import Decoder, encode

from raftkv.archive.archive import Archive
from raftkv.archive.records import Older
from raftkv.base.logs import get_logger
from raftkv.consensus.types import NodeId
from raftkv.errors import RevisionCompacted

logger = get_logger(__name__)

_POLL_S = 0.25
_RETRY_S = 2.0

Ask = Callable[[NodeId, bytes], Awaitable[bytes]]
"""Sends a question to a member, and returns its ``answer``. Raises ``OSError``."""


class _Question(NamedTuple):
    cluster_id: str
    after: int
    until: int
    # See ``Span.missing``.
    missing: int
    # See ``Timeline.purged``.
    purged: int


_questions: Decoder[_Question] = Decoder(_Question)
_answers: Decoder[Older | None] = Decoder(Older | None)


async def answer(archive: Archive | None, question: bytes) -> bytes | None:
    """Answers another member's question, or returns None if this node can't answer yet.

    Raises ``ValueError`` if the question is invalid.
    """
    if archive is None:
        return encode(None)
    try:
        cluster_id, after, until, missing, purged = _questions.decode(question)
    except DecodeError as error:
        raise ValueError(f"not a question for the archive: {error}") from None
    if cluster_id != archive.state.cluster_id or not (
        0 <= after < until < 1 << 63 and 0 <= missing < 1 << 63
    ):
        raise ValueError("this question isn't for this cluster")
    if _lacks_purge(archive, purged):
        return None
    with suppress(RevisionCompacted):
        older = await archive.older(after, until, missing)
        # If this node is behind, its having nothing doesn't mean that the changes are gone.
        if older is not None or until <= archive.state.span.until:
            return encode(older)
    return None


def _lacks_purge(archive: Archive, purged: int) -> bool:
    """Whether this member lacks a purge, and so would send back what the asking member has erased."""
    return archive.timeline.purged < purged


async def backfill(archive: Archive, others: Callable[[], Sequence[NodeId]], ask: Ask) -> None:
    """Fetches missing changes until cancelled. ``others`` returns the other members."""
    while True:
        pause_s = _POLL_S
        with suppress(RevisionCompacted):
            while not archive.state.span.is_final:
                if not await _fetch_page(archive, others(), ask):
                    pause_s = _RETRY_S
                    break
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await archive.is_wanted.wait()
        archive.is_wanted.clear()


async def _fetch_page(archive: Archive, others: Sequence[NodeId], ask: Ask) -> bool:
    """Fetches one page. Returns False if only members that don't answer may have it."""
    *earlier, span = archive.state.spans
    after = max(earlier[-1].until if earlier else 0, archive.timeline.begins_after)
    purged = archive.timeline.purged
    question = encode(_Question(archive.state.cluster_id, after, span.after, span.missing, purged))
    older, have_all_answered = None, True
    for node in others if after < span.after else ():
        try:
            if (older := _answers.decode(await ask(node, question))) is not None:
                break
        except (OSError, DecodeError) as error:
            logger.debug("Can't fetch history", peer=node, reason=str(error))
            have_all_answered = False
    if archive.timeline.purged != purged:
        # The answer may have keys of a prefix that was purged meanwhile. Ask again.
        return True
    goes_on = older is not None or have_all_answered
    if goes_on:
        await archive.add_older(older, span)
    if archive.state.span.is_final:
        logger.info("The archive has all that the other members have", **archive.status())
    archive.note_backfill(is_stalled=not goes_on)
    return goes_on
