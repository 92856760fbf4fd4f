"""Describes sampled REST requests to ``RequestStats``, which finds the busiest clients and keys."""

import re
from http import HTTPStatus
from urllib.parse import unquote_to_bytes

from raftkv.api.authenticator import RequestAuthenticator
from raftkv.api.http.exchange import HttpExchange
from raftkv.api.http.routes import Route, RouteMatch
from raftkv.api.stats.request_stats import RequestStats
from raftkv.database import NodeDatabase
from raftkv.protocol.cluster_id import FORWARDED_HEADER, SENDER_HEADER

_KEY_IN_QUERY = re.compile(r"(?:^|&)(?:key|prefix|start)=([^&]*)")


class RequestSampleRecorder:
    """Records the requests that ``RequestStats.sample_request`` has selected."""

    def __init__(
        self, database: NodeDatabase, authenticator: RequestAuthenticator, stats: RequestStats
    ) -> None:
        self._accounts = database.accounts
        self._authenticator = authenticator
        self._stats = stats

    def record(self, exchange: HttpExchange, match: RouteMatch, weight: int, status: int | None) -> None:
        """Record a sampled request in ``RequestStats``, unless it is internal or another node counted it.

        ``weight`` is the number of requests that the sample represents.
        """
        route = match.routes_by_method.get(exchange.method)
        http_request = exchange.aiohttp_request

        # Health checks (``is_public``) and RPCs (``allows_unconfirmed_group``) aren't client traffic if a
        # node sent them. Nodes identify their group in ``SENDER_HEADER``.
        is_probe_or_rpc_route = route is not None and (route.is_public or route.allows_unconfirmed_group)
        if is_probe_or_rpc_route and SENDER_HEADER in http_request.headers and status == HTTPStatus.OK:
            return

        # A forwarded request was counted by the node that forwarded it. If authentication is disabled, that
        # node can't prove its identity, so the header is trusted.
        is_auth_disabled = not self._accounts.auth_required
        if FORWARDED_HEADER in http_request.headers and (
            is_auth_disabled or self._authenticator.is_forwarded_by_node(http_request)
        ):
            return
        self._stats.record_request(
            exchange.audit_record,
            weight,
            address=exchange.connection.client_address,
            forwarded_for=exchange.forwarded_for,
            request="other" if route is None else route.name,
            key=None if route is None else _extract_key_or_prefix(exchange, route, match),
            status=status,
            is_read=exchange.method in ("GET", "HEAD"),
            is_long_running=exchange.is_long_running,
        )


def _extract_key_or_prefix(exchange: HttpExchange, route: Route, match: RouteMatch) -> bytes | None:
    """Return the key or prefix that a request names in its path or its query, if any."""
    first_param = next(iter(route.signature.path_params), None)
    if first_param is not None and first_param.sampled_key:
        text = first_param.sampled_key % match.path_arguments[0]
    elif (query_match := _KEY_IN_QUERY.search(exchange.audit_record.query)) is not None:
        text = query_match[1].replace("+", " ")
    else:
        return None
    return unquote_to_bytes(text.encode("utf-8", "surrogateescape"))
