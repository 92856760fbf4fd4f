"""Moments of a store, as requests name them."""

from __future__ import annotations

import base64
import re
from datetime import UTC, datetime, timedelta
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from raftkv.base.timestamps import PINNED_PREFIX, format_rfc3339, parse_age, parse_time_or_age
from raftkv.errors import BadRequest, RevisionCompacted
from raftkv.state_machine.store.row import MAX_REVISION

Revision = Annotated[int, Meta(ge=0, lt=MAX_REVISION)]
_Milliseconds = Annotated[int, Meta(ge=0, lt=1 << 47)]
_HistoryTime = Annotated[int, Meta(ge=0, lt=1 << 62)]
_REVISION_RE = re.compile(r"[0-9]{1,18}")

# A client's clock may be this far ahead.
_MAX_CLOCK_SKEW_MS = 60_000
_MS = timedelta(milliseconds=1)


class HistoryPosition(Struct, frozen=True, array_like=True):
    """What a moment means in one group: a revision, or else a ``HistoryTimeRange`` of its history time."""

    revision: Revision | None
    earliest_ms: _HistoryTime = 0
    latest_ms: _HistoryTime = 0


class PointInTime(Struct, frozen=True, array_like=True):
    """A time, an age or a revision; without any of them, now.

    A *pinned* moment is a time with a ``HistoryPosition`` for each group. It means the same state whenever and wherever
    it is read, whatever the clocks say.
    """

    wall_ms: _Milliseconds | None = None
    # The pins are keyed by cluster id.
    pins: dict[str, HistoryPosition] = {}
    # If ``wall_ms`` is set too, that time was counted back from now.
    age_ms: _Milliseconds | None = None
    # A revision is a moment only for the keys of one shard.
    revision: Revision | None = None

    @staticmethod
    def parse(text: str) -> PointInTime:
        """Parses a moment. A time without a zone is in UTC. Raises ``BadRequest``."""
        if _REVISION_RE.fullmatch(text):
            return PointInTime(revision=int(text))
        try:
            if text.startswith(PINNED_PREFIX):
                data = base64.urlsafe_b64decode(text.removeprefix(PINNED_PREFIX) + "==")
                return PointInTime(
                    *msgspec.msgpack.decode(data, type=tuple[_Milliseconds, dict[str, HistoryPosition]])
                )
            if (age := parse_age(text)) is not None:
                return PointInTime(age_ms=min(age // _MS, 1 << 46)) if age else NOW
            return PointInTime(
                max(0, (parse_time_or_age(text, UTC) - datetime(1970, 1, 1, tzinfo=UTC)) // _MS)
            )
        except (ValueError, msgspec.DecodeError):
            raise BadRequest(
                f"{text[:100]!r} is not a moment: give a time such as 2026-12-27T09:00:00Z, an age such as "
                "10m, or a revision"
            ) from None

    def encode(self) -> str:
        """The text of a revision or a pinned moment. It needs no escaping in a URL, and has no dot."""
        if self.revision is not None:
            return str(self.revision)
        data = msgspec.msgpack.encode((self.wall_ms, self.pins))
        return PINNED_PREFIX + base64.urlsafe_b64encode(data).decode().rstrip("=")

    def to_absolute_time(self, now_ms: int) -> PointInTime:
        """Returns the moment with its age converted to a time.

        Raises ``BadRequest`` for a time in the future, which usually comes from a wrong time zone.
        """
        if self.age_ms is not None and self.wall_ms is None:
            return PointInTime(max(0, now_ms - self.age_ms), age_ms=self.age_ms)
        if self.wall_ms is not None and not self.pins and self.wall_ms > now_ms + _MAX_CLOCK_SKEW_MS:
            raise BadRequest(
                f"{format_rfc3339(self.wall_ms)} is in the future: it is {format_rfc3339(now_ms)} now"
            )
        return self


NOW = PointInTime()


def make_foreign_history_error() -> RevisionCompacted:
    """The error for a pinned moment whose groups aren't those of this store."""
    return RevisionCompacted(
        "that moment is of another store, or from before a cluster was restored or removed: give a time, "
        "an age or a revision"
    )
