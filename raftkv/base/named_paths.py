"""Named paths: a proxy-safe form of REST paths, with keys and names moved to the query string.

Proxies merge slashes, resolve dot segments and decode escapes in a path, but leave the query alone. These two
requests are equivalent, but only the second survives every proxy::

    DELETE /v1/kv//config/db
    DELETE /v1/named/kv/-?name=/config/db

Each ``-`` is a placeholder for the next ``name`` parameter. If a proxy drops the query, the node rejects the
request, so it never affects the wrong key. All paths in this module are percent-encoded.
"""

from __future__ import annotations

import re
from urllib.parse import quote, unquote_to_bytes

API_PREFIX = "/v1/"
NAMED_PREFIX = "/v1/named/"
NAME_PARAM = "name"
_KV_PREFIX = "/v1/kv/"
_PLACEHOLDER = "-"

# In a proxy-safe segment, proxies at most decode ":" and "@", which is harmless. The segment must not end
# with a dot, because some proxies strip it.
_UNRESERVED_CHARS = "[A-Za-z0-9_.~-]*"
_SEGMENT = rf"{_UNRESERVED_CHARS}(?:%(?:3A|40){_UNRESERVED_CHARS})*(?<=[^./])"
_PROXY_SAFE_SEGMENT = re.compile(_SEGMENT)

# Matches a path, with or without a query, that doesn't need the named form: either all its segments are
# proxy-safe, or it is outside ``API_PREFIX``.
is_proxy_safe = re.compile(rf"(?:/{_SEGMENT})+(?:\?|\Z)|(?!{API_PREFIX})").match


def _split_path(path: str) -> list[str]:
    """Return the path segments after ``API_PREFIX``. A key is one segment, even if it contains slashes."""
    if path.startswith(_KV_PREFIX):
        return ["kv", path.removeprefix(_KV_PREFIX)]
    return path.removeprefix(API_PREFIX).split("/")


def move_names_to_query(target: str) -> str:
    """Return the named form of ``target``: a path that isn't proxy-safe, optionally followed by a query."""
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
    """Convert a named path to a regular path. Return None unless ``query`` has one name per ``-``."""
    segments = path.removeprefix(NAMED_PREFIX).split("/")
    placeholder_indexes = [index for index, segment in enumerate(segments) if segment == _PLACEHOLDER]
    names = [part.partition("=")[2] for part in query.split("&") if _is_name_param(part)]
    if not names or len(names) != len(placeholder_indexes):
        return None

    # Invalid escapes are preserved, so that the node rejects them as it would in a regular path.
    is_key = segments[0] == "kv"
    for index, name in zip(placeholder_indexes, names, strict=True):
        encoded = quote(name.replace("+", " "), safe="%", errors="surrogateescape")
        segments[index] = encoded.replace("%2F", "/") if is_key else encoded
    return API_PREFIX + "/".join(segments)


def strip_name_params(query: str) -> str:
    return "&".join(part for part in query.split("&") if not _is_name_param(part))


def _is_name_param(part: str) -> bool:
    return part.startswith(f"{NAME_PARAM}=")
