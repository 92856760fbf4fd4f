"""Pagination cursors: opaque strings that mark where the next page of a key range starts."""

from __future__ import annotations

import base64
import binascii
from typing import NamedTuple

from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.parameters import Parameter, decode_utf8, string_schema
from raftkv.database.history.point_in_time import PointInTime
from raftkv.errors import BadRequest


class PageCursor(NamedTuple):
    """The position at which a listing continues. All pages use the same revision or ``points_in_time``."""

    # The start key of the next page, or its end key if ``reverse`` is set.
    bound: bytes
    reverse: bool = False

    # 0 means the current revision, which is used if the range spans several groups.
    revision: int = 0

    # Pinned, so that they refer to the same points in the history on every page.
    points_in_time: tuple[PointInTime, ...] = ()

    # The key at which a rollback continues in order to free space, before it returns to ``bound``.
    lookahead_key: bytes | None = None

    def encode(self) -> str:
        """Encode the cursor as ``POSITION[~LOOKAHEAD_KEY][.POINT_IN_TIME]...``.

        The position consists of the direction (F or R), the 8-byte revision and the bound. The position and
        the lookahead key are in URL-safe base64, without padding.
        """
        direction = b"R" if self.reverse else b"F"
        data = direction + self.revision.to_bytes(8, "big") + self.bound
        position = b"~".join(
            base64.urlsafe_b64encode(part) for part in (data, self.lookahead_key) if part is not None
        )
        return ".".join(
            [position.decode().replace("=", ""), *(point.encode() for point in self.points_in_time)]
        )

    @staticmethod
    def parse(raw_cursor: bytes, _: ApiLimits) -> PageCursor:
        """Parse the output of ``encode``. Raises ``BadRequest`` if the cursor is invalid."""
        position, *encoded_points = raw_cursor.split(b".")
        try:
            data, *lookahead = map(_decode_base64, position.split(b"~", 1))
            points = tuple(PointInTime.parse(decode_utf8(point)) for point in encoded_points)
        except (binascii.Error, ValueError, BadRequest):
            data = b""
            lookahead = []
            points = ()
        if data[:1] not in (b"F", b"R") or len(data) < 9:
            raise BadRequest("the cursor is invalid; start again without it")
        return PageCursor(data[9:], data[:1] == b"R", int.from_bytes(data[1:9], "big"), points, *lookahead)

    def clamp_to_range(self, start: bytes, end: bytes | None) -> bytes:
        """Return the next page's bound, clamped to the requested range.

        The bound can't be trusted, because a client may have forged the cursor or changed the range.
        """
        if self.reverse:
            return self.bound if end is None else min(end, self.bound)
        return max(start, self.bound)


def _decode_base64(encoded: bytes) -> bytes:
    return base64.b64decode(encoded + b"=" * (-len(encoded) % 4), altchars=b"-_", validate=True)


CURSOR: Parameter[PageCursor | None] = Parameter(
    "cursor", "The `cursor` of the previous page", string_schema(), PageCursor.parse, None
)
