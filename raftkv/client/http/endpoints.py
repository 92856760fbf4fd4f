"""Endpoint parsing, and the endpoint pool that tracks failures and selects the node to use."""

import re
from collections.abc import Iterable, Sequence
from copy import copy
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import quote, urlsplit

from raftkv.client.http.transport import (
    BadEndpoint,
    NonNodeResponseError,
    NoResponse,
    RequestNotSent,
    TlsHandshakeFailed,
)

DEFAULT_ENDPOINTS = "http://127.0.0.1:8001,http://127.0.0.1:8002,http://127.0.0.1:8003"

# A space or a semicolon after the port, or before another URL. A proxy's path may contain either.
_TWO_ENDPOINTS = re.compile(r"(\w+://)?[^/\s;]+:\d+/?[\s;]|.*[\s;]https?://")
_HOST_PATTERN = re.compile(
    r"([\w-]{1,63}(\.|$))+"  # a host name or an IPv4 address
    r"|[0-9a-f.:]*:[0-9a-f.:]*(%[\w.-]+)?"  # an IPv6 address, with an optional zone
)


def parse_endpoint(text: str, default_scheme: str = "http") -> str:
    """Normalize an endpoint to ``scheme://host[:port][/path]``.

    Raises ``ValueError`` if ``text`` isn't a valid endpoint.
    """
    url = text.strip()
    if _TWO_ENDPOINTS.match(url):
        raise ValueError(f"{text!r} is not an endpoint: separate endpoints with commas")
    url = (url if "://" in url else f"{default_scheme}://{url}").rstrip("/")
    try:
        parts = urlsplit(url)
        host = parts.hostname
        _ = parts.port  # Raises ValueError if the port is invalid.
    except ValueError as error:
        raise ValueError(f"{text!r} is not an endpoint: {error}") from None
    has_extra_parts = "?" in url or "#" in url or parts.username
    if parts.scheme not in ("http", "https") or not host or has_extra_parts:
        raise ValueError(f"{text!r} is not an endpoint: use http://host:port")
    if _HOST_PATTERN.fullmatch(host) is None:
        advice = ". If you mean several, separate endpoints with commas" if " " in host else ""
        raise ValueError(f"{text!r} is not an endpoint: {host!r} is not a valid host name{advice}")
    for suffix in ("/v1", "/ui"):
        if parts.path.endswith(suffix):
            raise ValueError(f"{text!r} is not an endpoint: leave out {suffix}")
    return f"{parts.scheme}://{parts.netloc}" + quote(parts.path, safe="/%:@+,;=")


@lru_cache(maxsize=256)
def split_origin_and_prefix(endpoint: str) -> tuple[str, str]:
    """Split an endpoint into its origin and its reverse proxy path prefix, which may be empty."""
    # The origin ends before the third slash: "http://host:port/prefix".
    origin = "/".join(endpoint.split("/")[:3])
    return origin, endpoint[len(origin) :].rstrip("/")


class _EndpointFailure(NamedTuple):
    """A summary of an endpoint's last error.

    The error itself isn't stored, because its traceback would keep the request alive.
    """

    reason: str
    error_type: type[Exception]


class EndpointPool:
    """The configured endpoints, followed by the discovered ones. Calls use ``current`` until it fails.

    Threads may share a pool. At worst, a race makes them try an endpoint twice, or skip one.
    """

    def __init__(self, endpoints: str | Sequence[str], default_scheme: str = "http") -> None:
        if not isinstance(endpoints, Iterable):
            raise TypeError(f"endpoints must be strings such as 'http://127.0.0.1:8001', got {endpoints!r}")
        urls = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        self.configured = tuple(
            dict.fromkeys(parse_endpoint(text, default_scheme) for text in urls if text.strip())
        )
        if not self.configured:
            raise ValueError("a client needs at least one endpoint: http://host:port")
        self.all = self.configured
        self.current = self.all[0]
        # The endpoints at which a node has ever responded.
        self._ever_responded: set[str] = set()
        self._failures: dict[str, _EndpointFailure] = {}

    def __len__(self) -> int:
        return len(self.all)

    def record_response(self, endpoint: str) -> None:
        self._ever_responded.add(endpoint)
        self._failures.pop(endpoint, None)

    def record_failure(self, endpoint: str, error: RequestNotSent | NoResponse) -> None:
        self._failures[endpoint] = _EndpointFailure(str(error), type(error))

    def is_responding_node(self, endpoint: str) -> bool:
        """Return whether a raftkv node responded to the last request to ``endpoint``."""
        return endpoint in self._ever_responded and endpoint not in self._failures

    def is_non_raftkv_server(self, endpoint: str) -> bool:
        """Return whether the last response from ``endpoint`` came from a server other than a raftkv node."""
        failure = self._failures.get(endpoint)
        return failure is not None and failure.error_type is NonNodeResponseError

    def fail_over_from(self, endpoint: str) -> None:
        """Advance ``current`` past ``endpoint``, unless another task has already done so."""
        if self.current == endpoint:
            self.current = self.next_endpoint_after(endpoint)

    def next_endpoint_after(self, endpoint: str) -> str:
        endpoints = self.all
        if endpoint not in endpoints:
            return endpoints[0]
        return endpoints[(endpoints.index(endpoint) + 1) % len(endpoints)]

    def is_misconfigured(self, non_node_endpoints: Iterable[str]) -> bool:
        """Return whether the endpoints appear to be wrong, or the cluster hasn't been started.

        This is the case if no node has ever responded, and every endpoint either failed with ``BadEndpoint``
        (such as a refused connection) or is in ``non_node_endpoints``, where some other server responded.
        """
        failures = self._failures.copy()
        bad_endpoints = [
            endpoint for endpoint, failure in failures.items() if issubclass(failure.error_type, BadEndpoint)
        ]
        return not self._ever_responded and {*bad_endpoints, *non_node_endpoints}.issuperset(self.all)

    @property
    def failure_summary(self) -> str:
        """An error message that lists the failing endpoints, grouped by reason.

        TLS errors come first, because they show that a node is running.
        """
        endpoints_by_failure: dict[_EndpointFailure, list[str]] = {}
        for endpoint in self.all:
            if failure := self._failures.get(endpoint):
                endpoints_by_failure.setdefault(failure, []).append(endpoint)
        tls_messages = []
        other_messages = []
        for failure, endpoints in endpoints_by_failure.items():
            urls = ", ".join(endpoints)
            if issubclass(failure.error_type, TlsHandshakeFailed):
                tls_messages.append(f"{urls}: {failure.reason}")
            else:
                other_messages.append(f"{urls} ({failure.reason})")
        tls_errors = "; ".join(tls_messages)
        other_errors = "; ".join(other_messages)
        if tls_errors:
            return f"{tls_errors}. No response from {other_errors}" if other_errors else tls_errors
        return f"no node responded: {other_errors}. Check the endpoints, and whether the cluster is running"

    def set_discovered_endpoints(self, members: Iterable[str]) -> None:
        """Replace the discovered endpoints with ``members``, the URLs of the current members.

        Configured endpoints are always retained, because a node may not be reachable at its advertised URL.
        """
        self.all = tuple(dict.fromkeys([*self.configured, *self.exclude_tls_downgrades(members)]))
        if self.current not in self.all:
            self.current = self.all[0]

    def copy_with_members_first(self, members: Iterable[str]) -> EndpointPool:
        """Return a copy of the pool with ``members`` first. The copy shares this pool's failure records."""
        pool = copy(self)
        pool.all = tuple(dict.fromkeys([*self.exclude_tls_downgrades(members), *self.all]))
        pool.current = pool.all[0]
        return pool

    def exclude_tls_downgrades(self, members: Iterable[str]) -> Iterable[str]:
        """Drop plain HTTP members if any configured endpoint uses TLS, so that credentials stay encrypted."""
        has_tls = any(endpoint.startswith("https:") for endpoint in self.configured)
        return [endpoint for endpoint in members if not has_tls or endpoint.startswith("https:")]
