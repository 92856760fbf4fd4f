"""Client API for monitoring individual nodes.

A probe is a single request to one node, without retries. Failures are returned instead of raised.
"""

from contextlib import suppress
from dataclasses import dataclass

from raftkv.base.durations import Duration
from raftkv.client.encoding import parse_json_object
from raftkv.client.http.endpoints import EndpointPool, parse_endpoint
from raftkv.client.http.executor import ApiNamespace, RequestExecutor
from raftkv.client.http.retries import parse_positive_timeout_s
from raftkv.client.http.transport import NoResponse, RequestNotSent, TlsHandshakeFailed
from raftkv.client.requests import Request, parse_error_response
from raftkv.client.results import Document
from raftkv.errors import RaftkvError
from raftkv.protocol.cluster_id import CLUSTER_HEADER


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of probing one node: its response, or the failure reason. It is false after a failure.

    Attributes:
        endpoint: The probed node.
        report: The node's JSON response, or None if the probe failed.
        reason: Why the probe failed, such as "connection refused" or "no quorum". Empty on success.
        rejection: The error if the node rejected the request, for example for missing credentials.
        has_tls_failed: Whether the endpoint is listening, but the TLS handshake failed.
    """

    endpoint: str
    report: Document | None
    reason: str = ""
    rejection: RaftkvError | None = None
    has_tls_failed: bool = False

    @property
    def ok(self) -> bool:
        """Whether the probe succeeded."""
        return self.report is not None

    def __bool__(self) -> bool:
        return self.ok


class AsyncNodes(ApiNamespace):
    """``client.nodes``: node monitoring."""

    def __init__(self, executor: RequestExecutor) -> None:
        super().__init__(executor)
        # The advertised URLs from ``urls`` that haven't passed their check, with the expected cluster id.
        self._unchecked_urls: dict[str, str] = {}

    async def status(self, endpoint: str, *, timeout: Duration | None = None) -> Probe:
        """Fetch the status of one node.

        Args:
            endpoint: The node's client URL. The client's credentials are sent to it.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            A probe whose ``report`` has the fields of ``NodeStatus``.

        Raises:
            ValueError: The endpoint isn't a URL.
        """
        return await self._probe(endpoint, "/v1/status", timeout)

    async def health(self, endpoint: str, *, ready: bool = False, timeout: Duration | None = None) -> Probe:
        """Check whether one node is running.

        Args:
            endpoint: The node's client URL. The client's credentials are sent to it.
            ready: Whether the node must also be able to serve requests, which requires a quorum.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            A probe that is ``ok`` if the node is running, or ready.

        Raises:
            ValueError: The endpoint isn't a URL.
        """
        return await self._probe(endpoint, "/readyz" if ready else "/livez", timeout)

    async def urls(self, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List the nodes that can be probed.

        Args:
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            The configured endpoints, followed by the members' advertised client URLs if a node responds.
            If any endpoint uses TLS, members without TLS are omitted to protect the credentials. This
            client's probes send them to an advertised URL only once a node of the cluster has answered there.
        """
        # A temporary pool merges the two lists, and drops duplicates and insecure members.
        pool = EndpointPool(self._executor.endpoints.configured)
        # If the request fails or the response is malformed, only the configured endpoints are returned.
        with suppress(RaftkvError, ValueError, KeyError, TypeError):
            request = Request("GET", "/v1/cluster", accepts_timeout=False)
            response = await self._executor.call(request, timeout)
            members = response.json()["members"]
            pool.set_discovered_endpoints(
                [parse_endpoint(member["url"]) for member in members if member["url"]]
            )
            cluster_id = response.headers.get(CLUSTER_HEADER.lower(), "")
            advertised = [url for url in pool.all if url not in self._executor.endpoints.all]
            self._unchecked_urls.update(dict.fromkeys(advertised, cluster_id))
        return pool.all

    async def activity(self, *, timeout: Duration | None = None) -> Document:
        """Report the sources of load, and slow requests. This requires the ``admin`` permission.

        Args:
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            The response of ``GET /v1/activity``, covering all nodes of all groups. Its ``warnings`` list any
            missing nodes.
        """
        document: Document = await self._executor.call_json(Request("GET", "/v1/activity"), timeout)
        return document

    async def _probe(self, endpoint: str, path: str, timeout: Duration | None) -> Probe:
        timeout_s = self._executor.timeout_s if timeout is None else parse_positive_timeout_s(timeout)
        url = parse_endpoint(endpoint, self._executor.tls.default_scheme)
        if (cluster_id := self._unchecked_urls.get(url)) is not None:
            started_at_s = self._executor.runtime.time()
            if problems := await self._executor.sender.find_unusable_addresses([url], cluster_id, timeout_s):
                return Probe(endpoint, report=None, reason=problems[url].reason)
            self._unchecked_urls.pop(url, None)
            timeout_s -= self._executor.runtime.time() - started_at_s

        # A probe needs a fresh connection. A request that is marked as unsafe to repeat always gets one.
        request = Request("GET", path, repeatable=False)
        try:
            response = await self._executor.sender.send_http_request(request, url, timeout_s)
        except (RequestNotSent, NoResponse) as failure:
            has_tls_failed = isinstance(failure, TlsHandshakeFailed)
            return Probe(endpoint, report=None, reason=str(failure), has_tls_failed=has_tls_failed)
        if 400 <= response.status < 500:
            error = parse_error_response(response)
            return Probe(endpoint, report=None, reason=error.detail, rejection=error)
        report = parse_json_object(response.body)
        if response.status == 200:
            return Probe(endpoint, report, reason="not a raftkv node" if report is None else "")

        # The "status" field explains why the node isn't ready, except in a problem document (an error
        # response), where it is the HTTP status code.
        status_field = (report or {}).get("status")
        reason = status_field if isinstance(status_field, str) else f"answered {response.status}"
        if isinstance(detail := (report or {}).get("detail"), str):
            reason += f": {detail}"
        return Probe(endpoint, report=None, reason=reason)
