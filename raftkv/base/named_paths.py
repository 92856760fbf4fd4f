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

API_PREFIX = "/v1/"
NAMED_PREFIX = "/v1/named/"
NAME_PARAM = "name"
_KV_PREFIX = "/v1/kv/"
_PLACEHOLDER = "-"

# Proxies at most decode the ":" and "@" of such a segment, which changes nothing. Some drop a final dot.
_UNRESERVED_CHARS = "[A-Za-z0-9_.~-]*"
_SEGMENT = rf"{_UNRESERVED_CHARS}(?:%(?:3A|40){_UNRESERVED_CHARS})*(?<=[^./])"
_PROXY_SAFE_SEGMENT = re.compile(_SEGMENT)

# This matches a path that needs no named form, with or without a query.
is_proxy_safe = re.compile(rf"(?:/{_SEGMENT})+(?:\?|\Z)|(?!{API_PREFIX})").match


def _split_path(path: str) -> list[str]:
    """Split a path that begins with ``API_PREFIX`` into what follows that. A key is one segment."""
    if path.startswith(_KV_PREFIX):
        return ["kv", path.removeprefix(_KV_PREFIX)]
    return path.removeprefix(API_PREFIX).split("/")


def move_names_to_query(target: str) -> str:
    """Return the named form of ``target``, which is a path that isn't stable, and perhaps a query."""
    path, _, query = target.partition("?")
    segments = []
    parameters = []
    for segment in _split_path(path):
        if segment != _PLACEHOLDER and _PROXY_SAFE_SEGMENT.fullmatch(segment):
            segments.append(segment)
        else:
            segments.append(_PLACEHOLDER)
            parameters.append(f"{NAME_PARAM}={quote(unquote_to_bytes(segment), safe='')}")
    if query:
        parameters.append(query)
    return f"{NAMED_PREFIX}{'/'.join(segments)}?{'&'.join(parameters)}"


def resolve_named_path(path: str, query: str) -> str | None:
    """Return the path that a named one stands for, or None unless ``query`` has a name for each ``-``."""
    segments = path.removeprefix(NAMED_PREFIX).split("/")
    places = [at for at, segment in enumerate(segments) if segment == _PLACEHOLDER]
    names = [part.partition("=")[2] for part in query.split("&") if _is_name_param(part)]
    if not names or len(names) != len(places):
        return None

    # An invalid escape stays as it is, so that the node rejects it as in any path.
    is_key = segments[0] == "kv"
    for at, name in zip(places, names, strict=True):
        encoded = quote(name.replace("+", " "), safe="%", errors="surrogateescape")
        segments[at] = encoded.replace("%2F", "/") if is_key else encoded
    return API_PREFIX + "/".join(segments)


def strip_name_params(query: str) -> str:
    return "&".join(part for part in query.split("&") if not _is_name_param(part))


def _is_name_param(part: str) -> bool:
    return part.startswith(f"{NAME_PARAM}=")
