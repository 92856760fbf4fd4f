"""Packing of a response's ``Raftkv-`` headers into one header, for clients that opt in.

``Raftkv-Revision: 7`` and ``Raftkv-Node: n1`` become ``Raftkv-Packed: revision=7 node=n1``. The values are
numbers, ids and names, so they never contain spaces.

This saves time in ``http.client``, which parses each header with Python's email parser. A 304 is never
packed, because a cache copies its headers to the cached response.
"""

from collections.abc import Iterable, Mapping

PACKED_HEADER = "Raftkv-Packed"

PREFER_HEADER = "Prefer"
PACKED_PREFERENCE = "raftkv-packed"
"""The ``Prefer`` value (RFC 7240) that requests packed headers. A node or proxy may ignore it."""

SOCKET_OFFER_HEADER = "Raftkv-Socket"
"""Announces that the node accepts calls over a WebSocket. Only sent in packed form."""

SOCKET_ID_HEADER = "raftkv-socket-id"
"""May accompany a socket's ``STATUS_USE_REST``. An HTTP request that repeats it unlocks its method there."""

_PREFIX = "raftkv-"
_PACKED_HEADER_LOWER = PACKED_HEADER.lower()
# Packing discards the original caching headers, because a packed response must not be cached.
_CACHE_HEADERS = frozenset({"cache-control", "etag", "vary"})


def prefers_packed_headers(prefer_header_lines: Iterable[str]) -> bool:
    return PACKED_PREFERENCE in map(str.strip, ",".join(prefer_header_lines).lower().split(","))


def pack_headers(headers: Iterable[tuple[str, str]], method: str) -> list[tuple[str, str]]:
    """Return the packed form of a response's ``headers``. ``method`` is the request's HTTP method."""
    result = []
    packed_pairs = []
    for name, value in headers:
        lower_name = name.lower()
        if lower_name.startswith(_PREFIX):
            packed_pairs.append(f"{lower_name.removeprefix(_PREFIX)}={value}")
        elif lower_name not in _CACHE_HEADERS:
            result.append((name, value))
    result.append((PACKED_HEADER, " ".join(packed_pairs)))

    # A cache must not serve this response to another client. Other methods aren't cached by default.
    if method in ("GET", "HEAD"):
        result.append(("Cache-Control", "no-store"))
    return result


def unpack_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of ``headers``, whose names must be in lower case, with the packed header expanded."""
    unpacked = dict(headers)
    for pair in unpacked.pop(_PACKED_HEADER_LOWER, "").split():
        name, _, value = pair.partition("=")
        unpacked[_PREFIX + name] = value
    return unpacked
