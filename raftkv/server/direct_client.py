"""The client with which a node calls the REST API of other nodes."""

from raftkv.client.async_client import AsyncClient
from raftkv.client.http.transports.loop_transport import PerLoopTransport
from raftkv.client.runtime.event_loop import EventLoopRuntime


class DirectClient(AsyncClient):
    """An ``AsyncClient`` that ignores ``HTTP_PROXY`` and ``HTTPS_PROXY``, like all traffic between nodes.

    Docker sets these variables in containers for access to the internet. Such a proxy can't reach the nodes,
    and must not see their credentials.
    """

    def _create_runtime_and_transport(self) -> tuple[EventLoopRuntime, PerLoopTransport]:
        return EventLoopRuntime(), PerLoopTransport(uses_proxies=False)

    async def is_node_of(self, url: str, cluster_id: str) -> bool:
        """Check without credentials whether an advertised ``url`` leads to a node of that cluster."""
        return not await self._executor.sender.find_unusable_addresses([url], cluster_id)
