"""Parsing and encoding of the points in time (timestamps, ages or revisions) in history requests."""

import re
from datetime import UTC, datetime, timedelta
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from raftkv.base.base64url import decode_base64url, encode_base64url
from raftkv.base.timestamps import (
    PINNED_TIME_PREFIX,
    format_rfc3339,
    parse_age,
    parse_time_or_age,
    reject_time_without_colon,
)
from raftkv.errors import BadRequest, RevisionCompacted
from raftkv.state_machine.store.row import MAX_REVISION

# Over 2,000 years. Larger ages are clamped, so that they fit in ``_Milliseconds``.
_MAX_AGE_MS = 1 << 46
# How far ahead a client's clock may be.
_MAX_CLOCK_SKEW_MS = 60_000
_ONE_MILLISECOND = timedelta(milliseconds=1)
_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_REVISION_RE = re.compile(r"[0-9]{1,18}")

Revision = Annotated[int, Meta(ge=0, lt=MAX_REVISION)]
_Milliseconds = Annotated[int, Meta(ge=0, lt=2 * _MAX_AGE_MS)]
# A history time, as recorded with a group's changes. It never decreases, even if the clocks are set back.
_MonotonicMilliseconds = Annotated[int, Meta(ge=0, lt=1 << 62)]


class HistoryPosition(Struct, frozen=True, array_like=True):
    """A point in time, resolved to a position in the history of one Raft group.

    It is a ``revision`` or, if that is None, a time between ``earliest_ms`` and ``latest_ms``. These bounds
    differ only if the clocks were set back, which makes a timestamp ambiguous.
    """

    revision: Revision | None
    earliest_ms: _MonotonicMilliseconds = 0
    latest_ms: _MonotonicMilliseconds = 0


class PointInTime(Struct, frozen=True, array_like=True):
    """A timestamp, an age or a revision. If none of them is set, it means now.

    A *pinned* point in time is a timestamp plus a ``HistoryPosition`` for each group. It identifies the same
    state whenever and wherever it is read, regardless of the clocks.
    """

    # The timestamp, in Unix time.
    wall_ms: _Milliseconds | None = None
    # Each group's position, by cluster id.
    pinned_positions: dict[str, HistoryPosition] = {}
    # If ``wall_ms`` is also set, it was computed from this age.
    age_ms: _Milliseconds | None = None
    # In a sharded store, a revision only identifies a point in time within one shard.
    revision: Revision | None = None

    @staticmethod
    def parse(text: str) -> PointInTime:
        """Parse a point in time. The default time zone is UTC. Raises ``BadRequest``."""
        if _REVISION_RE.fullmatch(text):
            try:
                reject_time_without_colon(text)
            except ValueError as error:
                raise BadRequest(f"{error}. In the REST API, a time also needs its date") from None
            return PointInTime(revision=int(text))
        try:
            if text.startswith(PINNED_TIME_PREFIX):
                data = decode_base64url(text.removeprefix(PINNED_TIME_PREFIX))
                wall_ms, positions = msgspec.msgpack.decode(
                    data, type=tuple[_Milliseconds, dict[str, HistoryPosition]]
                )
                return PointInTime(wall_ms, positions)
            if (age := parse_age(text)) is not None:
                return (
                    NOW
                    if age == timedelta(0)
                    else PointInTime(age_ms=min(age // _ONE_MILLISECOND, _MAX_AGE_MS))
                )
            timestamp = parse_time_or_age(text, UTC)
            return PointInTime(wall_ms=max(0, (timestamp - _UNIX_EPOCH) // _ONE_MILLISECOND))
        except ValueError, msgspec.DecodeError:
            raise BadRequest(
                f"{text[:100]!r} is not a point in time: give a time such as 2026-12-27T09:00:00Z, "
                "an age such as 10m, or a revision"
            ) from None

    def encode(self) -> str:
        """Encode a revision or a pinned point in time as URL-safe text that contains no dot."""
        if self.revision is not None:
            return str(self.revision)
        data = msgspec.msgpack.encode((self.wall_ms, self.pinned_positions))
        return PINNED_TIME_PREFIX + encode_base64url(data)

    def to_absolute_time(self, now_ms: int) -> PointInTime:
        """Return this point in time with its age converted to a timestamp.

        Raises ``BadRequest`` for an unpinned time more than ``_MAX_CLOCK_SKEW_MS`` in the future, which
        usually comes from a wrong time zone.
        """
        if self.age_ms is not None and self.wall_ms is None:
            return PointInTime(wall_ms=max(0, now_ms - self.age_ms), age_ms=self.age_ms)
        if (
            self.wall_ms is not None
            and not self.pinned_positions
            and self.wall_ms > now_ms + _MAX_CLOCK_SKEW_MS
        ):
            raise BadRequest(
                f"{format_rfc3339(self.wall_ms)} is in the future: it is {format_rfc3339(now_ms)} now"
            )
        return self


NOW = PointInTime()


def make_store_mismatch_error() -> RevisionCompacted:
    """Create the error for a point in time that is pinned to groups other than this store's."""
    return RevisionCompacted(
        "that point in time belongs to another store, or is from before a cluster was restored or removed: "
        "give a time, an age or a revision"
    )
