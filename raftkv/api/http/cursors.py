"""Cursors: where the next page of a range begins."""

from __future__ import annotations

import base64
import binascii
from typing import NamedTuple

from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.parameters import Parameter, decode_utf8, string_schema
from raftkv.database.history.point_in_time import PointInTime
from raftkv.errors import BadRequest


class PageCursor(NamedTuple):
    """Where a listing continues. All its pages are of one revision, or of the same ``points_in_time``."""

    # This is the next page's start, or its end in reverse order.
    bound: bytes
    reverse: bool = False

    # 0 means the current revision, which is used if the keys are in several groups.
    revision: int = 0

    # The moments are pinned, so that they mean the same on every page.
    points_in_time: tuple[PointInTime, ...] = ()

    # A rollback continues at this key to free space, before it returns to ``bound``.
    lookahead_key: bytes | None = None

    def encode(self) -> str:
        kind = b"R" if self.reverse else b"F"
        data = kind + self.revision.to_bytes(8, "big") + self.bound
        position = b"~".join(
            base64.urlsafe_b64encode(each) for each in (data, self.lookahead_key) if each is not None
        )
        return ".".join(
            [position.decode().replace("=", ""), *(each.encode() for each in self.points_in_time)]
        )

    @staticmethod
    def parse(given: bytes, _: ApiLimits) -> PageCursor:
        encoded, *named = given.split(b".")
        try:
            data, *ahead = map(_decode_base64, encoded.split(b"~", 1))
            moments = tuple(PointInTime.parse(decode_utf8(each)) for each in named)
        except (binascii.Error, ValueError, BadRequest):
            data = b""
            ahead = []
            moments = ()
        if data[:1] not in (b"F", b"R") or len(data) < 9:
            raise BadRequest("the cursor is invalid; start again without it")
        return PageCursor(data[9:], data[:1] == b"R", int.from_bytes(data[1:9], "big"), moments, *ahead)

    def clamp_to_range(self, start: bytes, end: bytes | None) -> bytes:
        """Return where the next page starts.

        The bound is clamped to the range, because a client may have made up the cursor or changed the range.
        """
        if self.reverse:
            return self.bound if end is None else min(end, self.bound)
        return max(start, self.bound)


def _decode_base64(encoded: bytes) -> bytes:
    return base64.b64decode(encoded + b"=" * (-len(encoded) % 4), altchars=b"-_", validate=True)


CURSOR: Parameter[PageCursor | None] = Parameter(
    "cursor", "The `cursor` of the previous page", string_schema(), PageCursor.parse, None
)
