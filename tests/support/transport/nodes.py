"""Peer networks that record their callbacks, and raw connections for sending them arbitrary data."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import aiohttp

from raftkv.consensus.messages import Envelope, Message, ReadIndex
from raftkv.consensus.types import NodeId, Term
from raftkv.launcher import reserve_ports
from raftkv.transport.events import PeerCallbacks
from raftkv.transport.hello import LINK_PATH
from raftkv.transport.limits import LinkLimits
from raftkv.transport.network import PeerNetwork
from raftkv.transport.tls.reloading import CertificateReloader
from raftkv.transport.wire.control_frames import Hello, encode_hello
from raftkv.transport.wire.frames import PROTOCOL_VERSION
from tools.harness.waiting import DEADLINE_S

# Links reconnect quickly, and don't time out on a busy machine.
FAST_RETRY_LIMITS = LinkLimits(
    backoff_min_ms=5,
    backoff_max_ms=40,
    connect_timeout_ms=round(1000 * DEADLINE_S),
    ping_interval_ms=round(1000 * DEADLINE_S),
)
UNREACHABLE_ADDRESS = "127.0.0.1:1"


def make_identity(node: str, *, cluster: str = "c1", **more: Any) -> Hello:
    """Build the hello of ``node``, without a receiver."""
    return make_hello(node, cluster_id=cluster, receiver="", **more)


def make_hello(node: str = "n2", **fields: Any) -> Hello:
    """Build a valid hello to n1, with ``fields`` as overrides."""
    defaults: dict[str, Any] = {
        "version": PROTOCOL_VERSION,
        "cluster_id": "c1",
        "node_id": node,
        "receiver": "n1",
        "incarnation_number": 1,
        "client_url": f"http://{node}:8001",
    }
    return Hello(
        **{**defaults, **fields, "recent_incarnations": tuple(fields.get("recent_incarnations", {}).items())}
    )


def make_envelope(sender: str, receiver: str, number: int = 0, message: Message | None = None) -> Envelope:
    return Envelope(NodeId(sender), NodeId(receiver), Term(1), message or ReadIndex(number))


class RecordingPeer:
    """A ``PeerNetwork`` that records callbacks in order, in ``frames``, ``lost_peers``, ``link_changes``."""

    def __init__(
        self,
        name: str,
        peers: dict[str, str],
        *,
        port: int = 0,
        limits: LinkLimits = FAST_RETRY_LIMITS,
        cluster: str = "c1",
        incarnation_number: int = 1,
        hints: dict[str, str] | None = None,
        certificates: CertificateReloader | None = None,
        **more: Any,
    ) -> None:
        """Create the network. Extra keyword arguments are fields of its hello."""
        self.name = NodeId(name)
        self.frames: list[Sequence[Envelope]] = []
        self.lost_peers: list[NodeId] = []
        self.link_changes: list[tuple[str, str, bool]] = []
        self.acknowledged_index = 0  # the acknowledged index that is reported for every peer
        self.bulk_up: list[NodeId] = []
        self.recovered_from = ""
        self.replaced_at: list[NodeId] = []
        self.network = PeerNetwork(
            make_identity(name, cluster=cluster, incarnation_number=incarnation_number, **more),
            PeerCallbacks(
                on_envelopes=self.frames.append,
                on_peer_lost=self.lost_peers.append,
                on_bulk_link_up=self.bulk_up.append,
                on_link_change=lambda node, direction, up: self.link_changes.append((node, direction, up)),
                get_acknowledged_index=lambda node: self.acknowledged_index,
                is_recovered_from=lambda cluster_id: cluster_id == self.recovered_from,
                on_cluster_replaced=lambda member, address: self.replaced_at.append(member),
                get_last_index=self.last_index,
            ),
            listen_address=("127.0.0.1", port),
            address_hints={NodeId(peer): address for peer, address in (hints or {}).items()},
            limits=limits,
            rng=Random(name),
            certificates=certificates,
        )
        self.network.set_peers({NodeId(peer): address for peer, address in peers.items()})

    def last_index(self) -> int:
        """Return the last log index. The network calls this for each hello that it sends."""
        return 0

    @property
    def address(self) -> str:
        host, port = self.network.listen_address
        return f"{host}:{port}"

    @property
    def port(self) -> int:
        return self.network.listen_address[1]

    def set_peers(self, *others: RecordingPeer) -> None:
        self.network.set_peers({other.name: other.address for other in others})

    def move_peer(self, node: str, address: str) -> None:
        """Change the address of ``node``, as a membership change would."""
        set_peer_address(self.network, node, address)

    @property
    def envelopes(self) -> list[Envelope]:
        return [incoming for frame in self.frames for incoming in frame]

    @property
    def numbers(self) -> list[int]:
        """The numbers of the received messages that ``make_envelope`` has built."""
        return [
            incoming.message.context for incoming in self.envelopes if isinstance(incoming.message, ReadIndex)
        ]

    def is_connected(self) -> bool:
        return all(view.connected for view in self.network.get_peer_views())


def set_peer_address(network: PeerNetwork, node: str, address: str) -> None:
    network.set_peers(
        {view.node: view.address for view in network.get_peer_views()} | {NodeId(node): address}
    )


@asynccontextmanager
async def running_peers(*nodes: RecordingPeer) -> AsyncIterator[None]:
    """Start ``nodes``, give them each other's real ports, and close them on exit."""
    try:
        for node in nodes:
            await node.network.start()
        for node in nodes:
            for other in nodes:
                if any(view.node == other.name for view in node.network.get_peer_views()):
                    node.move_peer(other.name, other.address)
        yield
    finally:
        # asyncio (3.11) leaks a connection that is accepted in the same loop iteration in which its server
        # closes. That goes unnoticed between processes, but causes a warning here, so close all outgoing
        # links first.
        for node in nodes:
            node.network._registry.stop_reporting_lost_links()
            for link in list(node.network._outgoing_links.values()):
                await link.close()
        for _ in range(8):
            await asyncio.sleep(0)
        for node in nodes:
            await node.network.close()


def make_peer_pair(**settings: Any) -> tuple[RecordingPeer, RecordingPeer]:
    return RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, **settings), RecordingPeer(
        "n2", {"n1": UNREACHABLE_ADDRESS}, **settings
    )


def free_port() -> int:
    """Return a port that is currently unused."""
    return reserve_ports(1)[0]


@asynccontextmanager
async def raw_link(
    node: RecordingPeer, path: str = LINK_PATH
) -> AsyncIterator[aiohttp.ClientWebSocketResponse]:
    """Open a WebSocket to ``node``'s peer port, without sending a hello."""
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(f"http://{node.address}{path}", autoclose=False) as socket,
    ):
        yield socket


async def perform_handshake(socket: aiohttp.ClientWebSocketResponse, **fields: Any) -> None:
    """Send a hello, and wait for the response."""
    await socket.send_bytes(encode_hello(make_hello(**fields)))
    response = await receive_message(socket)
    assert response.type is aiohttp.WSMsgType.BINARY, response


async def receive_message(socket: aiohttp.ClientWebSocketResponse) -> aiohttp.WSMessage:
    """Receive a message within the deadline. ``receive(timeout)`` would restart its timer at every ping."""
    async with asyncio.timeout(DEADLINE_S):
        return await socket.receive()


async def receive_close(socket: aiohttp.ClientWebSocketResponse) -> tuple[int, str]:
    """Wait for the peer to close the WebSocket, and return the close code and reason."""
    message = await receive_message(socket)
    assert message.type is aiohttp.WSMsgType.CLOSE, message
    return message.data, message.extra or ""


@asynccontextmanager
async def silent_server() -> AsyncIterator[str]:
    """Run a server that accepts connections but never reads or writes, and yield its address."""
    writers: list[asyncio.StreamWriter] = []

    def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        writer.transport.pause_reading()  # type: ignore[attr-defined]

    server = await asyncio.start_server(on_connection, "127.0.0.1", 0)
    try:
        host, port = server.sockets[0].getsockname()
        yield f"{host}:{port}"
    finally:
        server.close()
        for writer in writers:
            writer.transport.abort()
        await server.wait_closed()


async def send_raw_request(node: RecordingPeer, data: bytes, *, eof: bool = False) -> bytes:
    """Send raw ``data`` to the peer port, and return the response head, which may be incomplete."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    try:
        writer.write(data)
        if eof:
            writer.write_eof()
        async with asyncio.timeout(DEADLINE_S):
            return await reader.readuntil(b"\r\n\r\n")
    except asyncio.IncompleteReadError as exc:
        return exc.partial
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


def make_advertising_peer(name: str, peers: dict[str, str] | None = None, **settings: Any) -> RecordingPeer:
    """Create a node that advertises its peer address."""
    port = free_port()
    return RecordingPeer(name, peers or {}, port=port, peer_address=f"127.0.0.1:{port}", **settings)


def encode_websocket_frame(payload: bytes) -> bytes:
    """Encode a binary WebSocket frame (RFC 6455, section 5.2), for tests that split the stream themselves."""
    size = len(payload)
    masking_key = bytes(4)
    if size < 126:
        return bytes([0x82, 0x80 | size]) + masking_key + payload
    code, length_bytes = (126, 2) if size < 1 << 16 else (127, 8)
    return bytes([0x82, 0x80 | code]) + size.to_bytes(length_bytes) + masking_key + payload


def write_raw(socket: aiohttp.ClientWebSocketResponse, data: bytes) -> None:
    socket._writer.transport.write(data)
