"""Packs all ``Raftkv-`` headers of a response into one, for clients that ask for it (decision 1).

``Raftkv-Revision: 7`` and ``Raftkv-Node: n1`` become ``Raftkv-Packed: revision=7 node=n1``. None of the
values has a space: they are numbers, ids and names.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

PACKED_HEADER = "Raftkv-Packed"

PREFER_HEADER = "Prefer"
PACKED_PREFERENCE = "raftkv-packed"
"""The header and value that ask for packed headers (RFC 7240). A node or a proxy may ignore them."""

SOCKET_OFFER_HEADER = "Raftkv-Socket"
"""This header is only sent packed. It says that the node accepts calls over a WebSocket."""

_PREFIX = "raftkv-"
_PACKED_HEADER_LOWER = PACKED_HEADER.lower()
_CACHE_HEADERS = frozenset({"cache-control", "etag", "vary"})


def prefers_packed_headers(lines: Iterable[str]) -> bool:
    """Whether these lines of the header ``Prefer`` ask for packed headers."""
    return PACKED_PREFERENCE in map(str.strip, ",".join(lines).lower().split(","))


def pack_headers(headers: Iterable[tuple[str, str]], method: str) -> list[tuple[str, str]]:
    """Returns the headers to send instead of ``headers``, in the response to a request with ``method``."""
    kept = []
    pairs = []
    for name, value in headers:
        lower = name.lower()
        if lower.startswith(_PREFIX):
            pairs.append(f"{lower.removeprefix(_PREFIX)}={value}")
        elif lower not in _CACHE_HEADERS:
            kept.append((name, value))
    kept.append((PACKED_HEADER, " ".join(pairs)))

    # A cache must not give this response to another client. Responses to other methods are only cached if
    # they ask for it.
    if method in ("GET", "HEAD"):
        kept.append(("Cache-Control", "no-store"))
    return kept


def unpack_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Returns ``headers``, with any packed headers unpacked. All names are in lower case."""
    found = dict(headers)
    for pair in found.pop(_PACKED_HEADER_LOWER, "").split():
        name, _, value = pair.partition("=")
        found[_PREFIX + name] = value
    return found
