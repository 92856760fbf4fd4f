"""Pagination cursors: opaque strings that mark where the next page of a key range starts."""

from typing import NamedTuple

from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.parameters import Parameter, decode_utf8_lossy, string_schema
from raftkv.base.base64url import decode_base64url, encode_base64url
from raftkv.database.history.point_in_time import PointInTime
from raftkv.errors import BadRequest

# An encoded position starts with one byte for the direction, followed by the revision.
_REVISION_BYTES = 8
_HEADER_BYTES = 1 + _REVISION_BYTES


class PageCursor(NamedTuple):
    """The position at which a listing continues, and the revision or ``points_in_time`` that it reads at."""

    # The start key of the next page, or its end key if ``reverse`` is set.
    boundary_key: bytes
    reverse: bool = False

    # 0 means that each page reads at ``points_in_time``, or else at the current revision. A range that spans
    # several clusters of a sharded store uses 0, because they have separate revisions.
    revision: int = 0

    # For history queries: the times or revisions to read at. They are pinned, so that a relative time such as
    # "five minutes ago" means the same on every page.
    points_in_time: tuple[PointInTime, ...] = ()

    # Only for rollbacks, which restore old values page by page. If the store is too full for the next page,
    # the rollback first applies the remaining changes that free space. It continues doing so at this key, and
    # then returns to ``boundary_key``.
    lookahead_key: bytes | None = None

    # Only for listings: whether the client has chosen ``revision``, so that all pages are reads of the past.
    is_past_revision: bool = False

    def encode(self) -> str:
        """Encode the cursor as ``POSITION[~LOOKAHEAD_KEY][.POINT_IN_TIME]...``.

        The position consists of the direction (F or R), the 8-byte revision and the boundary key. The
        position and the lookahead key are in URL-safe base64, without padding. A ``~`` without a key
        stands for ``is_past_revision``.
        """
        direction = b"R" if self.reverse else b"F"
        position = direction + self.revision.to_bytes(_REVISION_BYTES, "big") + self.boundary_key
        encoded = encode_base64url(position)
        if self.lookahead_key is not None or self.is_past_revision:
            encoded += "~" + encode_base64url(self.lookahead_key or b"")
        return ".".join([encoded, *(point.encode() for point in self.points_in_time)])

    @staticmethod
    def parse(raw_cursor: bytes, _: ApiLimits) -> PageCursor:
        """Parse the output of ``encode``. Raises ``BadRequest`` if the cursor is invalid."""
        encoded_head, *encoded_points = raw_cursor.split(b".")
        try:
            encoded_keys = encoded_head.decode().split("~", 1)
            position, *lookahead_keys = (decode_base64url(part, strict=True) for part in encoded_keys)
            points = tuple(PointInTime.parse(decode_utf8_lossy(point)) for point in encoded_points)
        except ValueError, BadRequest:
            # Rejected by the check below.
            position = b""
            lookahead_keys = []
            points = ()
        direction = position[:1]
        if direction not in (b"F", b"R") or len(position) < _HEADER_BYTES:
            raise BadRequest("the cursor is invalid; start again without it")
        return PageCursor(
            boundary_key=position[_HEADER_BYTES:],
            reverse=direction == b"R",
            revision=int.from_bytes(position[1:_HEADER_BYTES], "big"),
            points_in_time=points,
            lookahead_key=lookahead_keys[0] if any(lookahead_keys) else None,
            is_past_revision=lookahead_keys == [b""],
        )

    def clamped_boundary_key(self, start: bytes, end: bytes | None) -> bytes:
        """Return ``boundary_key``, clamped so that the next page has no keys outside the requested range.

        The key can't be trusted, because a client may have forged the cursor or changed the range.
        """
        if self.reverse:
            return self.boundary_key if end is None else min(end, self.boundary_key)
        return max(start, self.boundary_key)


CURSOR: Parameter[PageCursor | None] = Parameter(
    "cursor", "The `cursor` of the previous page", string_schema(), PageCursor.parse, default=None
)
