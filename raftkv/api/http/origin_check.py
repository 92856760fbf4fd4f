"""Rejects requests for other clusters, and requests of web pages that aren't allowed.

**Clusters.** Each response has its cluster's id in ``Raftkv-Cluster``, and clients send it with their next
requests. So no client mixes two clusters, even if its endpoints belong to another one now: a new cluster, or
a restored copy. Requests between the groups of a store name their sender and their receiver (decision 48).

**Web pages.** Browsers may only send requests for the members' own pages, and for sites that are allowed.

A page can send requests to every address that the browser's machine can reach, also in a private network. Two
checks prevent that foreign sites use a cluster:

- **Host.** A site can point its own name to the node's address (DNS rebinding). Then its pages have the
  node's origin. So ``Host`` must be a name that no foreign site can have, or one that belongs to this
  cluster.
- **Origin.** Browsers send the origin of a request in ``Sec-Fetch-Site`` and ``Origin``. Programs send
  neither, and aren't restricted.

Over plain HTTP to another machine, browsers send no such header with a GET for an image, a script or a link.
Pages can't read these responses: see ``response.build_content_headers``.
"""

from __future__ import annotations

import re
from functools import lru_cache
from ipaddress import AddressValueError, IPv4Address

from aiohttp import HttpVersion11, web
from multidict import MultiMapping

from raftkv.api.http.response import Headers, Response
from raftkv.base.cluster_id import CLUSTER_HEADER, FORWARDED_HEADER, RECEIVER_HEADER, SENDER_HEADER
from raftkv.dashboard import extract_origins
from raftkv.database import Database, NodeDatabase
from raftkv.errors import BadRequest, CrossSite, GroupNotInStore, NoQuorum, UnknownHost, WrongCluster
from raftkv.state_machine.engine.sharding.owners import GroupIdentity

WILDCARD = "*"

# Pages may read these headers, in addition to a few standard ones.
EXPOSED_HEADERS = (
    "ETag, Location, Retry-After, Raftkv-Cluster, Raftkv-Consistency, Raftkv-Create-Revision, Raftkv-Keys, "
    "Raftkv-Leader, Raftkv-Lease, Raftkv-Mod-Revision, Raftkv-Node, Raftkv-Revision, Raftkv-Staleness-Ms, "
    "Raftkv-Members, Raftkv-Packed, Raftkv-Snapshot-Group, Raftkv-Version, Content-Disposition, "
    "WWW-Authenticate"
)
_ALLOWED_METHODS = "GET, HEAD, PUT, POST, DELETE"

# A browser may remember what a preflight allowed for this long, which is Chrome's maximum.
_PREFLIGHT_MAX_AGE_S = 7200
_HOST = re.compile(r"(\[[0-9A-Fa-f:.]+(?:%[\w.~%-]+)?\]|[^\s:/?#@\[\]]*)(?::[0-9]*)?")
# Names that public DNS doesn't have: RFC 6761 and 6762, ICANN's private-use domain, Kubernetes' services.
_PRIVATE_SUFFIXES = (".localhost", ".local", ".internal", ".svc")


class OriginCheck:
    """Checks the host, the origin and the cluster that a request names.

    ``hosts`` are accepted in addition to the cluster's own names; ``*.example.com`` means all names below
    that domain. Pages of ``origins`` may use this node. In both, ``*`` means all.
    """

    def __init__(
        self, database: NodeDatabase, hosts: tuple[str, ...] = (), origins: tuple[str, ...] = ()
    ) -> None:
        self._database = database
        self._service = database.service
        self._sharding = database.sharding
        self._hosts = {host for host in hosts if not host.startswith("*.")}
        self._domains = tuple(host[1:] for host in hosts if host.startswith("*."))
        self._origins = frozenset(origins)

    def check(self, http: web.BaseRequest) -> None:
        """Raises ``BadRequest``, ``UnknownHost``, ``CrossSite``, ``WrongCluster`` or ``NoQuorum``."""
        headers = http.headers
        hosts = headers.getall("Host", ())
        if len(hosts) > 1 or (not hosts and http.version == HttpVersion11):
            raise BadRequest("a request must have one Host header")
        # In an absolute target, the host counts, whatever the header says (RFC 9112 section 3.2.2).
        is_absolute = not http.raw_path.startswith(("/", "*"))
        host = http.url.raw_authority if is_absolute else hosts[0] if hosts else ""
        self._check_host(host)
        if is_cross_site(headers, host) and not (
            self._is_origin_allowed(headers.get("Origin")) or _is_dashboard_navigation(http)
        ):
            raise _cross_site_error(headers.get("Origin"))
        if FORWARDED_HEADER in headers or RECEIVER_HEADER in headers:
            self._check_group_headers(headers, http.path)
        service = self._service
        known = headers.get(CLUSTER_HEADER, service.cluster_id)
        if known != service.cluster_id and not self._sharding.has_group(known):
            previous = [*service.previous_cluster_ids, *service.replaced_cluster_ids]
            if known not in previous:
                self._require_shard_table()
            raise WrongCluster(
                f"this node belongs to cluster {service.cluster_id}, not to {headers[CLUSTER_HEADER][:64]!r}",
                extra={"cluster_id": service.cluster_id, "previous_cluster_ids": previous},
            )

    def _check_group_headers(self, headers: MultiMapping[str], path: str) -> None:
        """Check the sender and the receiver of a request from another group.

        The sender is only checked for forwarded requests: the calls that move shards name their own authors.
        """
        try:
            sender, receiver = (
                GroupIdentity.parse(headers.get(name, "")) for name in (SENDER_HEADER, RECEIVER_HEADER)
            )
        except ValueError:
            raise BadRequest(
                f"a request between groups names them in {SENDER_HEADER} and {RECEIVER_HEADER}"
            ) from None
        if not receiver.matches(own := self._sharding.identity):
            raise WrongCluster(f"this node belongs to {own}, not to {str(receiver)[:200]}")

        # Even in a store that isn't sharded, the members ask each other for their activity.
        if FORWARDED_HEADER in headers and not (path == "/v1/activity" and sender.matches(own)):
            try:
                self._sharding.check_sender(sender)
            except GroupNotInStore:
                self._require_shard_table()
                raise

    def _require_shard_table(self) -> None:
        """Raise ``NoQuorum`` if this node has just started. Call this before rejecting another cluster.

        After a start, the table of groups may still be in the part of the log that isn't applied yet.
        """
        if self._service.staleness_ms() is None:
            detail = "this node has just started, and doesn't know yet which groups its store has"
            raise NoQuorum(detail, retry_after_ms=100) from None

    def _check_host(self, host: str) -> None:
        name = _parse_hostname(host)
        if name is None:
            raise BadRequest(f"the Host header isn't HOST or HOST:PORT: {host[:100]!r}")
        if (
            _is_private_host(name)
            or name in self._hosts
            or WILDCARD in self._hosts
            or name.endswith(self._domains)
        ):
            return
        service = self._service
        addresses = [service.client_url(service.node_id)]
        for peer in service.peers():
            addresses += [peer.client_url, peer.address]
        if name not in {_parse_hostname(each.rpartition("://")[2].rstrip("/")) for each in addresses if each}:
            raise UnknownHost(
                f"the host name {name[:100]!r} isn't allowed. To let clients use it, start the node with "
                f"--allow-host {name[:100]}"
            )

    def _is_origin_allowed(self, origin: str | None) -> bool:
        origin = (origin or "").lower()
        return (
            WILDCARD in self._origins
            or origin in self._origins
            or origin in get_member_origins(self._database)
        )

    def build_cors_headers(self, headers: MultiMapping[str]) -> Headers:
        """The headers that let an allowed page read the response; {} for others."""
        origin = headers.get("Origin")
        if origin is None or not self._is_origin_allowed(origin):
            return {}
        # NB: never Access-Control-Allow-Credentials: pages must not use a proxy's credentials.
        allowed = WILDCARD if WILDCARD in self._origins else origin
        return {
            "Access-Control-Allow-Origin": allowed,
            "Access-Control-Expose-Headers": EXPOSED_HEADERS,
            "Vary": "Origin",
        }

    def handle_preflight(self, headers: MultiMapping[str]) -> Response:
        """The response to a browser that checks if it may send a page's request (Fetch section 3.2.2)."""
        allowed = {
            "Access-Control-Allow-Methods": _ALLOWED_METHODS,
            "Access-Control-Max-Age": str(_PREFLIGHT_MAX_AGE_S),
        }
        if names := headers.get("Access-Control-Request-Headers"):
            allowed["Access-Control-Allow-Headers"] = names
        if "Access-Control-Request-Private-Network" in headers:
            allowed["Access-Control-Allow-Private-Network"] = "true"
        return Response(headers=allowed if self._is_origin_allowed(headers.get("Origin")) else {})


def get_member_origins(database: Database) -> set[str]:
    """Return the origins of the members' dashboards."""
    own_url = database.service.client_url(database.service.node_id)
    return _extract_origins_cached((own_url, *(peer.client_url for peer in database.node.peers())))


_extract_origins_cached = lru_cache(maxsize=8)(extract_origins)


def _is_dashboard_navigation(http: web.BaseRequest) -> bool:
    """Whether a person opens the dashboard, which changes nothing until they tell it to."""
    is_window = http.headers.get("Sec-Fetch-Dest", "document") == "document"
    is_opened = http.method == "GET" and http.headers.get("Sec-Fetch-Mode") == "navigate"
    return is_window and is_opened and http.rel_url.raw_path in ("/ui", "/ui/")


def is_browser_request(headers: MultiMapping[str]) -> bool:
    """Whether a browser sent the request for a page, of any site."""
    return "Origin" in headers or any(name.lower().startswith("sec-fetch-") for name in headers)


def is_cross_site(headers: MultiMapping[str], host: str) -> bool:
    """Whether a page of another origin sent the request.

    NB: ``same-site`` counts as cross-site. It means another port or subdomain, and thus another program.
    """
    site = headers.get("Sec-Fetch-Site")
    if site is not None:
        # "none" means that a person entered the address.
        return site not in ("same-origin", "none")
    origin = headers.get("Origin")
    # The scheme doesn't count: a proxy may have taken TLS off.
    return origin is not None and not origin.lower().endswith(f"://{host.lower()}")


def _cross_site_error(origin: str | None) -> CrossSite:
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
    """The name or address in ``HOST:PORT``, in lower case; None if it is invalid."""
    match = _HOST.fullmatch(host)
    return None if match is None else match[1].lower().removesuffix(".")


@lru_cache(maxsize=256)
def _is_private_host(name: str) -> bool:
    """Whether no foreign site can have ``name``. HTTP/1.0 health checks send an empty one."""
    if "." not in name or name.startswith("[") or name.endswith(_PRIVATE_SUFFIXES):
        return True
    try:
        IPv4Address(name)
    except AddressValueError:
        return False
    return True
