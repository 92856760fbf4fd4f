"""Cluster id, Host and Origin checks for incoming requests, and CORS support.

**Cluster id.** Every response carries the cluster's id in ``Raftkv-Cluster``, and clients send it back in
later requests. This stops a client from mixing two clusters if its endpoints are taken over by a new cluster
or a restored copy. A sharded store consists of several clusters, called *groups*. Requests between them
identify both their sender and their receiver (docs/internals/design.md#group-identity).

**Browsers.** A web page can send requests to any address that the browser's machine can reach, including
private networks. Two checks restrict access to the members' own pages and explicitly allowed sites:

- **Host.** A site can resolve its own name to the node's address (DNS rebinding), which gives its pages the
  same origin as the node. ``Host`` must therefore be a name that belongs to this cluster, or that no
  third-party site can have.
- **Origin.** Browsers report a request's origin in ``Sec-Fetch-Site`` and ``Origin``. Other clients send
  neither header, and aren't restricted.

Over plain HTTP to another machine, browsers omit both headers from a GET for an image, a script or a link.
``response.build_raw_value_headers`` prevents pages from reading those responses.
"""

import re
from functools import lru_cache
from ipaddress import AddressValueError, IPv4Address

from aiohttp import HttpVersion11, web
from multidict import MultiMapping

from raftkv.api.http.response import Headers, Response
from raftkv.dashboard import extract_origins
from raftkv.database import Database, NodeDatabase
from raftkv.errors import BadRequest, CrossSite, GroupNotInStore, NoQuorum, UnknownHost, WrongCluster
from raftkv.protocol.cluster_id import CLUSTER_HEADER, FORWARDED_HEADER, RECEIVER_HEADER, SENDER_HEADER
from raftkv.state_machine.engine.sharding.owners import GroupIdentity

WILDCARD = "*"

# The response headers that cross-origin pages may read, besides the CORS-safelisted ones.
EXPOSED_HEADERS = (
    "ETag, Location, Retry-After, Raftkv-Cluster, Raftkv-Consistency, Raftkv-Create-Revision, Raftkv-Keys, "
    "Raftkv-Leader, Raftkv-Lease, Raftkv-Mod-Revision, Raftkv-Node, Raftkv-Revision, Raftkv-Staleness-Ms, "
    "Raftkv-Members, Raftkv-Packed, Raftkv-Snapshot-Group, Raftkv-Version, Content-Disposition, "
    "Raftkv-Remaining-Ms, Raftkv-Position, WWW-Authenticate"
)
_ALLOWED_METHODS = "GET, HEAD, PUT, POST, DELETE"

# How long a browser may cache a preflight response. This is Chrome's maximum.
_PREFLIGHT_MAX_AGE_S = 7200
# HOST[:PORT]. Captures the host: an IPv6 address in brackets, or else a name or an IPv4 address.
_HOST_PORT_PATTERN = re.compile(r"(\[[0-9A-Fa-f:.]+(?:%[\w.~%-]+)?\]|[^\s:/?#@\[\]]*)(?::[0-9]*)?")
# Suffixes that don't exist in public DNS: RFC 6761 and 6762, ICANN's private-use domain, and Kubernetes
# services.
_PRIVATE_SUFFIXES = (".localhost", ".local", ".internal", ".svc")


class OriginAndClusterChecker:
    """Validates the host, origin and cluster id of requests, and builds CORS responses.

    ``allowed_hosts`` are accepted in addition to the cluster's own host names; ``*.example.com`` matches all
    subdomains. ``allowed_origins`` may make cross-origin requests. In both lists, ``*`` matches everything.
    """

    def __init__(
        self,
        database: NodeDatabase,
        allowed_hosts: tuple[str, ...] = (),
        allowed_origins: tuple[str, ...] = (),
    ) -> None:
        self._database = database
        self._node_interface = database.node_interface
        self._sharding = database.sharding
        self._allowed_hosts = {host for host in allowed_hosts if not host.startswith("*.")}
        self._allowed_host_suffixes = tuple(
            host.removeprefix("*") for host in allowed_hosts if host.startswith("*.")
        )
        self._allowed_origins = frozenset(allowed_origins)

    def check(self, request: web.BaseRequest) -> None:
        """Reject a request with a disallowed host or origin, or one that is meant for another cluster.

        Raises ``BadRequest``, ``UnknownHost``, ``CrossSite``, ``WrongCluster``, ``GroupNotInStore`` or
        ``NoQuorum``.
        """
        headers = request.headers
        host_headers = headers.getall("Host", ())
        if len(host_headers) > 1 or (not host_headers and request.version == HttpVersion11):
            raise BadRequest("a request must have one Host header")
        # The host in an absolute request target overrides the Host header (RFC 9112 section 3.2.2).
        is_absolute = not request.raw_path.startswith(("/", "*"))
        header_host = host_headers[0] if host_headers else ""
        host = request.url.raw_authority if is_absolute else header_host
        self._check_host(host)

        if is_cross_site(headers, host):
            origin = headers.get("Origin")
            if not self._is_origin_allowed(origin) and not _is_dashboard_navigation(request):
                raise _build_cross_site_error(origin)

        if FORWARDED_HEADER in headers or RECEIVER_HEADER in headers:
            self._check_sender_and_receiver(headers, request.path)

        requested_id = headers.get(CLUSTER_HEADER)
        if requested_id is not None and requested_id != self._node_interface.cluster_id:
            self._reject_foreign_cluster_id(requested_id)

    def _reject_foreign_cluster_id(self, requested_id: str) -> None:
        """Reject the id of another cluster, unless it is a current or replaced group of this store."""
        if self._sharding.is_current_or_replaced_group(requested_id):
            return
        # An id is certainly wrong if this cluster was restored from that cluster, or has replaced it on these
        # nodes. Any other id may belong to a group that this node doesn't know about yet.
        node = self._node_interface
        obsolete_ids = [*node.previous_cluster_ids, *node.replaced_cluster_ids]
        if requested_id not in obsolete_ids:
            self._require_initial_catch_up()
        raise WrongCluster(
            f"this node belongs to cluster {node.cluster_id}, not to {requested_id[:64]!r}",
            extra={"cluster_id": node.cluster_id, "previous_cluster_ids": obsolete_ids},
        )

    def _check_sender_and_receiver(self, headers: MultiMapping[str], path: str) -> None:
        """Check the sender and the receiver of a request from another group.

        The sender is checked only for forwarded client requests. The internal calls that move shards carry
        their own identification of the caller.
        """
        try:
            sender, receiver = (
                GroupIdentity.parse(headers.get(name, "")) for name in (SENDER_HEADER, RECEIVER_HEADER)
            )
        except ValueError:
            raise BadRequest(
                f"a request between groups needs valid {SENDER_HEADER} and {RECEIVER_HEADER} headers"
            ) from None
        local_group = self._sharding.identity
        if not receiver.matches(local_group):
            raise WrongCluster(f"this node belongs to {local_group}, not to {str(receiver)[:200]}")

        if FORWARDED_HEADER not in headers:
            return
        # The members of one cluster forward ``/v1/activity`` to each other even in an unsharded store, which
        # has no shard table to check the sender against.
        if path == "/v1/activity" and sender.matches(local_group):
            return
        try:
            self._sharding.require_sender_in_same_store(sender)
        except GroupNotInStore:
            self._require_initial_catch_up()
            raise

    def _require_initial_catch_up(self) -> None:
        """Raise ``NoQuorum`` if this node hasn't caught up with a leader since startup, or isn't a member.

        Call this before rejecting an unknown cluster: the shard table, which lists the groups, may still be
        in log entries that aren't applied yet.
        """
        has_caught_up = self._node_interface.staleness_ms() is not None
        if not has_caught_up:
            detail = "this node has just started, and doesn't know yet which groups its store has"
            raise NoQuorum(detail, retry_after_ms=100) from None

    def _check_host(self, host: str) -> None:
        """Reject ``host`` unless it is an IP address, a private or allowed name, or a member's name."""
        hostname = _parse_hostname(host)
        if hostname is None:
            raise BadRequest(f"the Host header isn't HOST or HOST:PORT: {host[:100]!r}")
        if (
            _is_ip_or_private_name(hostname)
            or hostname in self._allowed_hosts
            or WILDCARD in self._allowed_hosts
            or hostname.endswith(self._allowed_host_suffixes)
        ):
            return
        node = self._node_interface
        addresses = [node.client_url(node.node_id)]
        for peer in node.peers():
            addresses += [peer.client_url, peer.address]
        member_hosts = {
            _parse_hostname(address.rpartition("://")[2].rstrip("/")) for address in addresses if address
        }
        if hostname not in member_hosts:
            raise UnknownHost(
                f"the host name {hostname[:100]!r} isn't allowed. To let clients use it, start the node with "
                f"--allow-host {hostname[:100]}"
            )

    def _is_origin_allowed(self, origin: str | None) -> bool:
        origin = (origin or "").lower()
        return (
            WILDCARD in self._allowed_origins
            or origin in self._allowed_origins
            or origin in get_member_origins(self._database)
        )

    def build_cors_headers(self, headers: MultiMapping[str]) -> Headers:
        """Return the CORS response headers if the request's origin is allowed, otherwise {}."""
        origin = headers.get("Origin")
        if origin is None or not self._is_origin_allowed(origin):
            return {}
        # Never send Access-Control-Allow-Credentials, because pages must not use a proxy's credentials.
        allowed_origin = WILDCARD if WILDCARD in self._allowed_origins else origin
        return {
            "Access-Control-Allow-Origin": allowed_origin,
            "Access-Control-Expose-Headers": EXPOSED_HEADERS,
            "Vary": "Origin",
        }

    def handle_preflight(self, headers: MultiMapping[str]) -> Response:
        """Return the response to a CORS preflight request (Fetch standard, section 3.2.2)."""
        cors_headers = {
            "Access-Control-Allow-Methods": _ALLOWED_METHODS,
            "Access-Control-Max-Age": str(_PREFLIGHT_MAX_AGE_S),
        }
        if requested_headers := headers.get("Access-Control-Request-Headers"):
            cors_headers["Access-Control-Allow-Headers"] = requested_headers
        if "Access-Control-Request-Private-Network" in headers:
            cors_headers["Access-Control-Allow-Private-Network"] = "true"
        return Response(headers=cors_headers if self._is_origin_allowed(headers.get("Origin")) else {})


def get_member_origins(database: Database) -> set[str]:
    """Return the origins of the members' dashboards."""
    local_url = database.node_interface.client_url(database.node_interface.node_id)
    return _extract_origins_cached(
        (local_url, *(peer.client_url for peer in database.privileged_node.peers()))
    )


_extract_origins_cached = lru_cache(maxsize=8)(extract_origins)


def _is_dashboard_navigation(request: web.BaseRequest) -> bool:
    """Return whether this is a top-level navigation to the dashboard.

    Other sites may link to the dashboard, because it changes nothing without user action.
    """
    is_top_level = request.headers.get("Sec-Fetch-Dest", "document") == "document"
    is_navigation = request.method == "GET" and request.headers.get("Sec-Fetch-Mode") == "navigate"
    return is_top_level and is_navigation and request.rel_url.raw_path in ("/", "/ui", "/ui/")


def is_browser_request(headers: MultiMapping[str]) -> bool:
    """Return whether a browser sent the request on behalf of a page, from any origin."""
    return "Origin" in headers or any(name.lower().startswith("sec-fetch-") for name in headers)


def is_cross_site(headers: MultiMapping[str], host: str) -> bool:
    """Return whether a page from another origin sent the request.

    ``same-site`` counts as cross-site, because another port or subdomain is another application.
    """
    site = headers.get("Sec-Fetch-Site")
    if site is not None:
        # "none" means that the user entered the address.
        return site not in ("same-origin", "none")
    origin = headers.get("Origin")
    # Ignore the scheme, because a proxy may have terminated TLS.
    return origin is not None and not origin.lower().endswith(f"://{host.lower()}")


def _build_cross_site_error(origin: str | None) -> CrossSite:
    # The origin "null" is a local file or a sandboxed page.
    if origin in (None, "null"):
        return CrossSite(
            "web pages of other sites can't use this node. To open this address yourself, enter it in the "
            "browser's address bar"
        )
    return CrossSite(
        f"web pages of {origin} can't use this node. To allow them, start it with --allow-origin {origin}"
    )


@lru_cache(maxsize=256)
def _parse_hostname(host: str) -> str | None:
    """Return the lowercase host name or IP address in ``HOST[:PORT]``, or None if it is invalid."""
    match = _HOST_PORT_PATTERN.fullmatch(host)
    return None if match is None else match[1].lower().removesuffix(".")


@lru_cache(maxsize=256)
def _is_ip_or_private_name(name: str) -> bool:
    """Return whether ``name`` is an IP address or a name that no public site can have.

    This includes the empty name, which HTTP/1.0 health checks send.
    """
    if "." not in name or name.startswith("[") or name.endswith(_PRIVATE_SUFFIXES):
        return True
    try:
        IPv4Address(name)
    except AddressValueError:
        return False
    return True
