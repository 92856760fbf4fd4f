"""A second form of a request's path, which has its keys and names in the query.

Proxies merge slashes, resolve dots and decode escapes in a path, but leave the query alone. So these two
requests mean the same, but only the second one arrives through any proxy::

    DELETE /v1/kv//config/db
    DELETE /v1/named/kv/-?name=/config/db

Each ``-`` stands for the next ``name``. If a proxy has dropped the query, a node rejects the path. So the
request never reaches another key. Paths here are percent-encoded.
"""

from __future__ import annotations

import re
from urllib.parse import quote, unquote_to_bytes

API = "/v1/"
NAMED = "/v1/named/"
NAME = "name"
_KEYS = "/v1/kv/"
_PLACEHOLDER = "-"

# Proxies at most decode the ":" and "@" of such a segment, which changes nothing. Some drop a final dot.
_PLAIN = "[A-Za-z0-9_.~-]*"
_SEGMENT = rf"{_PLAIN}(?:%(?:3A|40){_PLAIN})*(?<=[^./])"
_STABLE_SEGMENT = re.compile(_SEGMENT)

# This matches a path that needs no named form, with or without a query.
is_stable = re.compile(rf"(?:/{_SEGMENT})+(?:\?|\Z)|(?!{API})").match


def _segments_of(path: str) -> list[str]:
    """Split a path that begins with ``API`` into what follows that. A key is one segment."""
    if path.startswith(_KEYS):
        return ["kv", path.removeprefix(_KEYS)]
    return path.removeprefix(API).split("/")


def named_target(target: str) -> str:
    """Return the named form of ``target``, which is a path that isn't stable, and perhaps a query."""
    path, _, query = target.partition("?")
    segments = []
    parameters = []
    for segment in _segments_of(path):
        if segment != _PLACEHOLDER and _STABLE_SEGMENT.fullmatch(segment):
            segments.append(segment)
        else:
            segments.append(_PLACEHOLDER)
            parameters.append(f"{NAME}={quote(unquote_to_bytes(segment), safe='')}")
    if query:
        parameters.append(query)
    return f"{NAMED}{'/'.join(segments)}?{'&'.join(parameters)}"


def plain_path(path: str, query: str) -> str | None:
    """Return the path that a named one stands for, or None unless ``query`` has a name for each ``-``."""
    segments = path.removeprefix(NAMED).split("/")
    places = [at for at, segment in enumerate(segments) if segment == _PLACEHOLDER]
    names = [part.partition("=")[2] for part in query.split("&") if _is_name(part)]
    if not names or len(names) != len(places):
        return None

    # An invalid escape stays as it is, so that the node rejects it as in any path.
    is_key = segments[0] == "kv"
    for at, name in zip(places, names, strict=True):
        encoded = quote(name.replace("+", " "), safe="%", errors="surrogateescape")
        segments[at] = encoded.replace("%2F", "/") if is_key else encoded
    return API + "/".join(segments)


def without_names(query: str) -> str:
    return "&".join(part for part in query.split("&") if not _is_name(part))


def _is_name(part: str) -> bool:
    return part.startswith(f"{NAME}=")
