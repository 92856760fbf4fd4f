"""What a route accepts, and the parsing of a request's parameters against that."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote_to_bytes

from msgspec import Struct

from raftkv.api.http.documents import Schema
from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.parameters import TIMEOUT, Parameter
from raftkv.api.http.preconditions import WRITE_PRECONDITION_HEADERS
from raftkv.errors import BadRequest

_INVALID_PERCENT_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_TIMEOUT_IN_QUERY = re.compile(rf"(?:^|&){TIMEOUT.name}=([^&]*)")

# Names of the long-polling parameters: how long to wait, and the revision after which a change counts.
WAIT_PARAM_NAME = "wait"
SINCE_PARAM_NAME = "since"

# The node uses only this fraction of the timeout, so that the response arrives before the client times out.
_SERVER_TIMEOUT_SHARE = 0.95


@dataclass(frozen=True, slots=True)
class BodySpec:
    """The declaration of a request's body. ``content`` maps media types to schemas."""

    content: Mapping[str, Schema | type[Struct]]
    required: bool = True


class RouteSignature:
    """A route's body declaration, and its parameters by location.

    ``is_idempotent`` marks a write that is safe to apply twice.
    """

    def __init__(
        self,
        parameters: Sequence[Parameter[Any]],
        body: BodySpec | None,
        *,
        is_write: bool,
        is_idempotent: bool,
    ) -> None:
        self.body = body
        self.is_idempotent = is_idempotent
        self.defaults = {param.name: param.default for param in parameters}
        self.path_params = [param for param in parameters if param.location == "path"]
        self.query_params = {param.name: param for param in parameters if param.location == "query"}
        self.header_params = {param.name: param for param in parameters if param.location == "header"}
        self.unsupported_preconditions = [
            name for name in WRITE_PRECONDITION_HEADERS if is_write and name not in self.header_params
        ]

    def parse_query(self, query: str, limits: ApiLimits) -> dict[str, Any]:
        """Parse a query string, and fill in defaults for all other parameters. Raises ``BadRequest``."""
        declared_params = self.query_params
        values = dict(self.defaults)
        seen_names = set()
        for part in filter(None, query.split("&")):
            name, _, text = part.partition("=")
            if name not in declared_params:
                names = ", ".join(declared_params) or "none"
                raise BadRequest(f"unknown query parameter {name!r}; this request takes {names}")
            if name in seen_names and not declared_params[name].is_repeated:
                raise BadRequest(f"query parameter {name!r} is given twice")
            seen_names.add(name)
            value = parse_param_value(declared_params[name], text.replace("+", " "), limits)
            # A repeatable parameter is parsed as a one-element tuple, so ``+`` collects its values.
            values[name] = values[name] + value if declared_params[name].is_repeated else value
        return values


def parse_param_value[T](parameter: Parameter[T], text: str, limits: ApiLimits) -> T:
    """Parse a parameter's percent-encoded value."""
    data = text.encode("utf-8", "surrogateescape")
    if "%" in text:
        if _INVALID_PERCENT_ESCAPE.search(data):
            raise BadRequest(f"{parameter.name} has a % without two hex digits; write a literal % as %25")
        data = unquote_to_bytes(data)
    return parameter.parse(data, limits)


def compute_server_timeout_s(limits: ApiLimits, timeout_ms: float | None = None) -> float:
    """Return how long the node may spend on a request, given the client's timeout, if any."""
    return (timeout_ms or limits.request_timeout_ms) * _SERVER_TIMEOUT_SHARE / 1000


def peek_query_timeout_s(query: str, limits: ApiLimits) -> float:
    """Return the ``timeout_s`` of an unparsed request. An invalid timeout is left for parsing to reject."""
    if (match := _TIMEOUT_IN_QUERY.search(query)) is not None:
        with suppress(BadRequest):
            return compute_server_timeout_s(limits, parse_param_value(TIMEOUT, match[1], limits))
    return compute_server_timeout_s(limits)


def to_raw_bytes(value: str) -> bytes:
    """Return the bytes that a client sent for this part of a URL or header, even if they aren't UTF-8."""
    return value.encode("utf-8", "surrogateescape")
