"""Rejects a write whose precondition would be ignored, which RFC 9110 section 13.1 forbids.

Only the routes for a single key evaluate preconditions (``rest/conditions.py``).
"""

from collections.abc import Container, Iterable

from raftkv.errors import BadRequest

_IF_UNMODIFIED_SINCE = "If-Unmodified-Since"
WRITE_PRECONDITION_HEADERS = ("If-Match", "If-None-Match", _IF_UNMODIFIED_SINCE)


def reject_preconditions(headers: Container[str], unsupported_names: Iterable[str]) -> None:
    """Raise ``BadRequest`` if a write has one of the precondition headers that its route doesn't evaluate."""
    for name in unsupported_names:
        # ``If-Match`` takes the place of ``If-Unmodified-Since`` (section 13.1.4).
        if name in headers and not (name == _IF_UNMODIFIED_SINCE and "If-Match" in headers):
            raise BadRequest(
                f"this request can't evaluate {name}, so nothing was changed. Use If-Match or If-None-Match "
                "on PUT or DELETE /v1/kv/KEY, or the compares of a transaction"
            )
