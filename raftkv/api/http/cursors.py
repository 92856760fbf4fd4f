"""Cursors: where the next page of a range begins."""

from __future__ import annotations

import base64
import binascii
from typing import NamedTuple

from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.parameters import Parameter, decoded, text
from raftkv.database.history.point_in_time import PointInTime
from raftkv.errors import BadRequest


class Cursor(NamedTuple):
    """Where a listing continues. All its pages are of one revision, or of the same ``moments``."""

    # This is the next page's start, or its end in reverse order.
    bound: bytes
    reverse: bool = False

    # 0 means the current revision, which is used if the keys are in several groups.
    revision: int = 0

    # The moments are pinned, so that they mean the same on every page.
    moments: tuple[PointInTime, ...] = ()

    # A rollback continues at this key to free space, before it returns to ``bound``.
    ahead: bytes | None = None

    def encode(self) -> str:
        kind = b"R" if self.reverse else b"F"
        data = kind + self.revision.to_bytes(8, "big") + self.bound
        position = b"~".join(
            base64.urlsafe_b64encode(each) for each in (data, self.ahead) if each is not None
        )
        return ".".join([position.decode().replace("=", ""), *(each.encode() for each in self.moments)])

    @staticmethod
    def parse(given: bytes, _: ApiLimits) -> Cursor:
        encoded, *named = given.split(b".")
        try:
            data, *ahead = map(_from_base64, encoded.split(b"~", 1))
            moments = tuple(PointInTime.parse(decoded(each)) for each in named)
        except (binascii.Error, ValueError, BadRequest):
            data = b""
            ahead = []
            moments = ()
        if data[:1] not in (b"F", b"R") or len(data) < 9:
            raise BadRequest("the cursor is invalid; start again without it")
        return Cursor(data[9:], data[:1] == b"R", int.from_bytes(data[1:9], "big"), moments, *ahead)

    def within(self, start: bytes, end: bytes | None) -> bytes:
        """Return where the next page starts.

        The bound is clamped to the range, because a client may have made up the cursor or changed the range.
        """
        if self.reverse:
            return self.bound if end is None else min(end, self.bound)
        return max(start, self.bound)


def _from_base64(encoded: bytes) -> bytes:
    return base64.b64decode(encoded + b"=" * (-len(encoded) % 4), altchars=b"-_", validate=True)


CURSOR: Parameter[Cursor | None] = Parameter(
    "cursor", "The `cursor` of the previous page", text(), Cursor.parse, None
)
