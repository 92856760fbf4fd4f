"""Named paths: a proxy-safe form of REST paths, with keys and names moved to the query string.

Proxies merge slashes, resolve dot segments and decode escapes in a path, but leave the query alone. These two
requests are equivalent, but only the second survives every proxy::

    DELETE /v1/kv//config/db
    DELETE /v1/named/kv/-?name=/config/db

Each ``-`` is a placeholder for the next ``name`` parameter. If a proxy drops the query, the node rejects the
request, so it never affects the wrong key. All paths in this module are percent-encoded.

A header with the intended path would only detect a changed path. Safe names keep their paths, so that logs
stay readable.
"""

import re
from urllib.parse import quote, unquote_to_bytes

API_PREFIX = "/v1/"
NAMED_PREFIX = "/v1/named/"
_NAME_PARAM = "name"
_KV_PREFIX = "/v1/kv/"
_PLACEHOLDER = "-"

_UNRESERVED_CHARS = "[A-Za-z0-9_.~-]*"
_ESCAPED_COLON_OR_AT = "%(?:3A|40)"  # Harmless if a proxy decodes it.
_NOT_AFTER_DOT_OR_SLASH = "(?<=[^./])"  # Proxies may drop a trailing dot or an empty segment.
_SAFE_SEGMENT = f"{_UNRESERVED_CHARS}(?:{_ESCAPED_COLON_OR_AT}{_UNRESERVED_CHARS})*{_NOT_AFTER_DOT_OR_SLASH}"
_END_OF_PATH = r"(?:\?|\Z)"
_OUTSIDE_API = f"(?!{API_PREFIX})"

_is_safe_segment = re.compile(_SAFE_SEGMENT).fullmatch
# Matches a path, with or without a query, that doesn't need to be converted to a named path.
is_proxy_safe = re.compile(f"(?:/{_SAFE_SEGMENT})+{_END_OF_PATH}|{_OUTSIDE_API}").match


def _split_path(path: str) -> list[str]:
    """Return the path segments after ``API_PREFIX``. A key is one segment, even if it contains slashes."""
    if path.startswith(_KV_PREFIX):
        return ["kv", path.removeprefix(_KV_PREFIX)]
    return path.removeprefix(API_PREFIX).split("/")


def to_named_path(path_and_query: str) -> str:
    """Convert a path that isn't proxy-safe to a named path, keeping any query parameters."""
    path, _, query = path_and_query.partition("?")
    segments = []
    parameters = []
    for segment in _split_path(path):
        if segment != _PLACEHOLDER and _is_safe_segment(segment):
            segments.append(segment)
        else:
            segments.append(_PLACEHOLDER)
            parameters.append(f"{_NAME_PARAM}={quote(unquote_to_bytes(segment), safe='')}")
    if query:
        parameters.append(query)
    return f"{NAMED_PREFIX}{'/'.join(segments)}?{'&'.join(parameters)}"


def resolve_named_path(path: str, query: str) -> str | None:
    """Convert a named path to a regular path. Return None unless ``query`` has one name per ``-``."""
    segments = path.removeprefix(NAMED_PREFIX).split("/")
    placeholder_indexes = [index for index, segment in enumerate(segments) if segment == _PLACEHOLDER]
    names = [param.partition("=")[2] for param in query.split("&") if _is_name_param(param)]
    if not names or len(names) != len(placeholder_indexes):
        return None

    allows_slashes = segments[0] == "kv"
    for index, name in zip(placeholder_indexes, names, strict=True):
        # "+" means a space only in a query. Escapes are kept, so that the node still rejects invalid ones.
        encoded = quote(name.replace("+", " "), safe="%", errors="surrogateescape")
        segments[index] = encoded.replace("%2F", "/") if allows_slashes else encoded
    return API_PREFIX + "/".join(segments)


def strip_name_params(query: str) -> str:
    return "&".join(param for param in query.split("&") if not _is_name_param(param))


def _is_name_param(param: str) -> bool:
    return param.startswith(f"{_NAME_PARAM}=")
