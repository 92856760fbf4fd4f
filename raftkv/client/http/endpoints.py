"""The endpoints of a cluster: which one to use next, and why others have failed."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from copy import copy
from functools import lru_cache
from urllib.parse import quote, urlsplit

from raftkv.client.http.transport import (
    BadEndpoint,
    NonNodeResponse,
    NoResponse,
    RequestNotSent,
    TlsHandshakeFailed,
)

DEFAULT_ENDPOINTS = "http://127.0.0.1:8001,http://127.0.0.1:8002,http://127.0.0.1:8003"

# The pattern matches a host name, an IPv4 address or an IPv6 address.
_HOST_PATTERN = re.compile(r"([\w-]{1,63}(\.|$))+|[0-9a-f.:]*:[0-9a-f.:]*(%[\w.-]+)?")


def parse_endpoint(text: str) -> str:
    """Returns the endpoint as ``http://host:port[/path]``, and adds a missing ``http://``.

    Raises ``ValueError`` if ``text`` isn't an endpoint.
    """
    url = text.strip()
    url = (url if "://" in url else f"http://{url}").rstrip("/")
    try:
        parts = urlsplit(url)
        # The port is read only because an invalid one raises an error.
        host = parts.hostname
        _ = parts.port
    except ValueError as error:
        raise ValueError(f"{text!r} is not an endpoint: {error}") from None
    extra = "?" in url or "#" in url or parts.username
    if parts.scheme not in ("http", "https") or not host or extra:
        raise ValueError(f"{text!r} is not an endpoint: use http://host:port")
    if _HOST_PATTERN.fullmatch(host) is None:
        raise ValueError(f"{text!r} is not an endpoint: {host!r} is not a valid host name")
    if parts.path.endswith(("/v1", "/ui")):
        raise ValueError(f"{text!r} is not an endpoint: leave out {parts.path[-3:]}")
    return f"{parts.scheme}://{parts.netloc}" + quote(parts.path, safe="/%:@+,;=")


@lru_cache(maxsize=256)
def split_endpoint(endpoint: str) -> tuple[str, str]:
    """Splits an endpoint into ``http://host:port`` and its path at a reverse proxy, which may be empty."""
    origin = "/".join(endpoint.split("/")[:3])
    return origin, endpoint[len(origin) :].rstrip("/")


class EndpointPool:
    """The given endpoints, followed by those learned from the cluster. An endpoint is used until it fails.

    Threads may share it. At worst, a race makes them try an endpoint twice, or skip one.
    """

    def __init__(self, given: str | Sequence[str]) -> None:
        if not isinstance(given, Iterable):
            raise TypeError(f"endpoints are text such as 'http://127.0.0.1:8001', got {given!r}")
        texts = given.split(",") if isinstance(given, str) else given
        self.configured = tuple(dict.fromkeys(parse_endpoint(text) for text in texts if text.strip()))
        if not self.configured:
            raise ValueError("a client needs at least one endpoint: http://host:port")
        self.all = self.configured
        self.current = self.all[0]
        # At these endpoints, a node has answered at some time.
        self._responded: set[str] = set()
        # Each failing endpoint has the message and the class of its last error.
        self._failures: dict[str, tuple[str, type[Exception]]] = {}

    def __len__(self) -> int:
        return len(self.all)

    def record_response(self, endpoint: str) -> None:
        self._responded.add(endpoint)
        self._failures.pop(endpoint, None)

    def record_failure(self, endpoint: str, error: RequestNotSent | NoResponse) -> None:
        # The error itself isn't stored, because its traceback would keep the request alive.
        self._failures[endpoint] = str(error), type(error)

    def is_confirmed_node(self, endpoint: str) -> bool:
        """Whether a node has answered the last request at ``endpoint``."""
        return endpoint in self._responded and endpoint not in self._failures

    def is_non_node(self, endpoint: str) -> bool:
        """Whether the last response at ``endpoint`` wasn't from a node."""
        return self._failures.get(endpoint, ("", None))[1] is NonNodeResponse

    def fail_over_from(self, endpoint: str) -> None:
        """Moves on from ``endpoint`` to the next endpoint, unless another task has done so already."""
        if self.current == endpoint:
            self.current = self.next_after(endpoint)

    def next_after(self, endpoint: str) -> str:
        known = self.all
        return known[(known.index(endpoint) + 1) % len(known) if endpoint in known else 0]

    def is_misconfigured(self, foreign: Iterable[str]) -> bool:
        """Whether no node has ever answered, and nothing listens at any endpoint other than ``foreign``.

        Then the endpoints are wrong, or the cluster isn't started.
        """
        failures = self._failures.copy()
        absent = [endpoint for endpoint, (_, kind) in failures.items() if issubclass(kind, BadEndpoint)]
        return not self._responded and {*absent, *foreign}.issuperset(self.all)

    @property
    def failure_summary(self) -> str:
        """An error message with the endpoints that failed last time, and each reason once. Errors of TLS come
        first: those nodes are running.
        """
        by_failure: dict[tuple[str, type[Exception]], list[str]] = {}
        for endpoint in self.all:
            if failure := self._failures.get(endpoint):
                by_failure.setdefault(failure, []).append(endpoint)
        found = [(", ".join(failed), reason, kind) for (reason, kind), failed in by_failure.items()]
        tls = "; ".join(f"{urls}: {reason}" for urls, reason, kind in found if kind is TlsHandshakeFailed)
        others = "; ".join(
            f"{urls} ({reason})" for urls, reason, kind in found if kind is not TlsHandshakeFailed
        )
        if tls:
            return f"{tls}. No answer from {others}" if others else tls
        return f"no node answered: {others}. Check the endpoints, and whether the cluster is running"

    def set_discovered(self, members: Iterable[str]) -> None:
        """Replaces the learned endpoints with ``members``, the URLs of the current members.

        The given endpoints stay, because a node may only be reachable by another name than the one it
        advertises.
        """
        self.all = tuple(dict.fromkeys([*self.configured, *self._drop_insecure(members)]))
        if self.current not in self.all:
            self.current = self.all[0]

    def with_preferred(self, members: Iterable[str]) -> EndpointPool:
        """Returns a copy in which ``members`` come first. The copy shares the record of failures."""
        found = copy(self)
        found.all = tuple(dict.fromkeys([*self._drop_insecure(members), *self.all]))
        found.current = found.all[0]
        return found

    def _drop_insecure(self, members: Iterable[str]) -> Iterable[str]:
        """Drops the members without TLS if a given endpoint has TLS, so that credentials stay encrypted."""
        has_tls = any(endpoint.startswith("https:") for endpoint in self.configured)
        return [endpoint for endpoint in members if not has_tls or endpoint.startswith("https:")]
