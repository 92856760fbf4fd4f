"""Probes of single nodes, for monitoring. Each is one attempt at one node, and a failure is a result."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from raftkv.base.durations import Duration
from raftkv.client.encoding import parse_json_object
from raftkv.client.http.endpoints import EndpointPool, parse_endpoint
from raftkv.client.http.executor import ApiNamespace
from raftkv.client.http.retries import positive_timeout_s
from raftkv.client.http.transport import NoResponse, RequestNotSent, TlsHandshakeFailed
from raftkv.client.requests import Request, parse_error
from raftkv.client.results import Document
from raftkv.errors import RaftkvError


@dataclass(frozen=True, slots=True)
class Probe:
    """The response of one node, or the reason why there is none.

    Attributes:
        endpoint: The node that was asked.
        report: What the node says about itself. None if the probe has failed.
        reason: Why the probe has failed, such as "connection refused" or "no quorum". "" if it hasn't.
        rejection: The error, if the node has rejected the request, for example without credentials.
        has_tls_failed: Whether something listens there, but no TLS connection could be made.
    """

    endpoint: str
    report: Document | None
    reason: str = ""
    rejection: RaftkvError | None = None
    has_tls_failed: bool = False

    @property
    def ok(self) -> bool:
        """Whether the probe has succeeded."""
        return self.report is not None


class AsyncNodes(ApiNamespace):
    """``client.nodes``: the state of the nodes."""

    async def status(self, endpoint: str, *, timeout: Duration | None = None) -> Probe:
        """Ask one node for its status.

        Args:
            endpoint: The node's client URL. It gets the client's credentials.
            timeout: The time limit in seconds. None means the client's.

        Returns:
            A probe whose ``report`` has the fields of ``NodeStatus``.

        Raises:
            ValueError: The endpoint isn't a URL.
        """
        return await self._probe(endpoint, "/v1/status", timeout)

    async def health(self, endpoint: str, *, ready: bool = False, timeout: Duration | None = None) -> Probe:
        """Check whether one node is running.

        Args:
            endpoint: The node's client URL. It gets the client's credentials.
            ready: Whether it must also be able to serve requests, for which it needs a quorum.
            timeout: The time limit in seconds. None means the client's.

        Returns:
            A probe that is ``ok`` if the node is running, or ready.

        Raises:
            ValueError: The endpoint isn't a URL.
        """
        return await self._probe(endpoint, "/readyz" if ready else "/livez", timeout)

    async def urls(self, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List the nodes that can be probed.

        Args:
            timeout: The time limit in seconds. None means the client's.

        Returns:
            The given endpoints, followed by the client URLs that the members advertise, if a node responds.
            If an endpoint has TLS, members without it are left out, so that they get no credentials.
        """
        known = EndpointPool(self._executor.endpoints.configured)
        with suppress(RaftkvError, ValueError, KeyError, TypeError):
            request = Request("GET", "/v1/cluster", accepts_timeout=False)
            members = (await self._executor.call_json(request, timeout))["members"]
            known.set_discovered([parse_endpoint(member["url"]) for member in members if member["url"]])
        return known.all

    async def activity(self, *, timeout: Duration | None = None) -> Document:
        """Ask who makes the load, and which requests were slow. It needs the permission ``admin``.

        Args:
            timeout: The time limit in seconds. None means the client's.

        Returns:
            The document of ``GET /v1/activity``, for all nodes of all groups. Its ``warnings`` name the nodes
            that are missing from it.
        """
        found: Document = await self._executor.call_json(Request("GET", "/v1/activity"), timeout)
        return found

    async def _probe(self, endpoint: str, path: str, timeout: Duration | None) -> Probe:
        timeout_s = self._executor.timeout_s if timeout is None else positive_timeout_s(timeout)

        # A request that isn't repeatable gets a connection of its own, which a probe needs.
        request = Request("GET", path, repeatable=False)
        try:
            reply = await self._executor.sender.send_once(request, parse_endpoint(endpoint), timeout_s)
        except (RequestNotSent, NoResponse) as failure:
            return Probe(endpoint, None, str(failure), has_tls_failed=isinstance(failure, TlsHandshakeFailed))
        if 400 <= reply.status < 500:
            error = parse_error(reply)
            return Probe(endpoint, None, error.detail, error)
        report = parse_json_object(reply.body)
        if reply.status == 200:
            return Probe(endpoint, report, "not a raftkv node" if report is None else "")

        # The status says why the node isn't ready. In a problem document, it is a number instead.
        state = (report or {}).get("status")
        return Probe(endpoint, None, state if isinstance(state, str) else f"answered {reply.status}")
