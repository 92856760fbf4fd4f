"""A whole key-value node in one file: raftkv's Raft core, WAL and wire format, with a dict and aiohttp.

With raftkv installed, start three nodes in three terminals, from the same directory, and watch them elect a
leader. (A ``PreCandidate`` asks whether it could win, before it starts an election.) ::

    python examples/minimal_node.py n1      # and n2, and n3

Write to any node, and read from any other. Then kill the leader, or all three, and start them again::

    curl -i -X PUT -d world http://127.0.0.1:7001/kv/hello
    curl http://127.0.0.1:7002/kv/hello

Writes are durable, and reads are linearizable. During an election, requests get 503 or 504: try again. The
logs are in ``data/minimal``. Delete all or none of them, because a node must not forget its vote or entries.

``raftkv serve`` runs the same loop (``raftkv/server/driver.py``), and adds what this file leaves out:
snapshots (this log grows forever), membership changes, resending requests after a leader change, a thread for
the disk, backpressure and authentication. The modules imported from raftkv are internal, not a stable API.
"""

import argparse
import asyncio
import itertools
import random
import socket
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import aiohttp
from aiohttp import web
from msgspec import Struct, msgpack

from raftkv.consensus import ConsensusNode, Envelope, Log
from raftkv.consensus.ready import ReadGrant
from raftkv.consensus.types import Entry, EntryKind, Membership, NodeId
from raftkv.errors import FatalNodeError
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.recovery import recover_wal
from raftkv.storage.segment import OwningNode
from raftkv.storage.wal import SEGMENT_BYTES, Wal
from raftkv.transport.wire.codec import decode_envelopes, encode_envelopes
from raftkv.transport.wire.frames import MAX_FRAME_BYTES

PORTS = {"n1": 7001, "n2": 7002, "n3": 7003}
CLUSTER_ID = "0123456789abcdef"
TICK_S = 0.01
TIMEOUT_S = 2.0
MAX_QUEUED_MESSAGES = 1000


class Put(Struct):
    """The only command. ``origin`` and ``request_id`` identify the request that waits for it."""

    key: str
    value: bytes
    origin: NodeId
    request_id: int


class Node:
    """Performs the I/O that the Raft core asks for, and applies committed entries to a dict."""

    def __init__(self, node_id: NodeId, directory: Path) -> None:
        # The write-ahead log (WAL) has all that must survive a restart: the term, the vote and the entries.
        files = OsFileSystem()
        owner = OwningNode(CLUSTER_ID, node_id)
        files.make_directory(directory)
        recovered = recover_wal(files, directory, owner)
        self.wal = Wal.open_for_append(files, directory, owner, recovered, SEGMENT_BYTES)
        self.raft = ConsensusNode(
            node_id,
            Membership.from_voters(*PORTS),
            uniform=random.uniform,
            now_ms=now_ms(),
            hard_state=recovered.log.hard_state,
            log=Log(recovered.log.entries),
        )
        self.has_input = asyncio.Event()
        self.inbox: list[Envelope] = []
        peers = PORTS.keys() - {node_id}
        self.outboxes = {peer: asyncio.Queue[Envelope](MAX_QUEUED_MESSAGES) for peer in peers}
        self.printed_role = ""

        # The state machine starts empty. The log is replayed once a leader says how much of it is committed.
        self.store: dict[str, bytes] = {}
        self.last_applied = 0

        # A request id must never be reused, so its high bits count this node's starts.
        self.request_ids = itertools.count(self.wal.incarnation << 32)
        self.waiting_requests: dict[int, asyncio.Event] = {}
        self.read_grants: list[ReadGrant] = []

    # -- the REST API --------------------------------------------------------------------------------------

    async def put(self, request: web.Request) -> web.Response:
        """Propose the write, and respond once this node has applied it. Followers forward proposals."""
        value = await request.read()
        command = Put(request.match_info["key"], value, self.raft.node_id, next(self.request_ids))
        if not self.raft.propose([msgpack.encode(command)]):
            raise web.HTTPServiceUnavailable(text="no leader, or it is overloaded; nothing was written\n")
        await self.wait_for(command.request_id)
        return web.Response(status=204)

    async def get(self, request: web.Request) -> web.Response:
        """Ask the leader what is committed (ReadIndex), and respond once this node has applied that much."""
        request_id = next(self.request_ids)
        if not self.raft.request_read_index(request_id):
            raise web.HTTPServiceUnavailable(text="no leader, or it is overloaded\n")
        await self.wait_for(request_id)
        value = self.store.get(request.match_info["key"])
        if value is None:
            raise web.HTTPNotFound(text="no such key\n")
        return web.Response(body=value)

    async def wait_for(self, request_id: int) -> None:
        self.waiting_requests[request_id] = asyncio.Event()
        self.has_input.set()
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await self.waiting_requests[request_id].wait()
        except TimeoutError:
            raise web.HTTPGatewayTimeout(text="timed out; if it was a write, it may yet apply\n") from None
        finally:
            del self.waiting_requests[request_id]

    def complete(self, request_id: int) -> None:
        if request_id in self.waiting_requests:
            self.waiting_requests[request_id].set()

    # -- the Raft loop -------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run a turn after each input, and every ``TICK_S``. An error, such as a failed fsync, is final."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(TICK_S):
                    await self.has_input.wait()
            self.has_input.clear()
            self.run_turn()
            self.print_role_if_changed()

    def run_turn(self) -> None:
        """Give the core the time and the peers' messages. Then send, persist and apply what it asks for."""
        self.raft.set_time(now_ms())
        for envelope in self.inbox:
            self.raft.step(envelope)
        self.inbox.clear()
        self.raft.tick(now_ms())  # heartbeats and election timeouts

        ready = self.raft.take_ready()
        self.send(ready.messages)
        if ready.write is not None:
            self.wal.append_and_sync([ready.write])
            if self.raft.on_persisted(ready.write_id):
                self.has_input.set()

        # Votes and acknowledgements may only leave once the state that they report is on disk.
        self.send(ready.messages_after_persist)

        # These entries are on the disks of a majority.
        for entry in ready.committed:
            self.apply(entry)

        self.read_grants += ready.read_grants
        while self.read_grants and self.read_grants[0].index <= self.last_applied:
            self.complete(self.read_grants.pop(0).read_id)

    def print_role_if_changed(self) -> None:
        raft = self.raft
        role = f"{raft.node_id} term {raft.current_term}: {type(raft.role).__name__} (leader: {raft.leader})"
        if role != self.printed_role:
            print(role, flush=True)
            self.printed_role = role

    # -- the state machine ---------------------------------------------------------------------------------

    def apply(self, entry: Entry) -> None:
        self.last_applied = entry.index
        if entry.kind is EntryKind.NOOP:  # each leader begins its term with one
            return
        command = msgpack.decode(entry.data, type=Put)
        self.store[command.key] = command.value
        if command.origin == self.raft.node_id:
            self.complete(command.request_id)

    # -- peers: Raft tolerates lost messages, so failures are ignored --------------------------------------

    def send(self, envelopes: Iterable[Envelope]) -> None:
        for envelope in envelopes:
            with suppress(asyncio.QueueFull):
                self.outboxes[envelope.receiver].put_nowait(envelope)

    async def deliver_to(self, peer: str) -> None:
        url = f"http://127.0.0.1:{PORTS[peer]}/raft"
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT_S)) as session:
            while True:
                frame = encode_envelopes([await self.outboxes[peer].get()])
                with suppress(aiohttp.ClientError, TimeoutError):
                    async with session.post(url, data=frame):
                        pass

    async def receive(self, request: web.Request) -> web.Response:
        frame = await request.clone(client_max_size=MAX_FRAME_BYTES).read()
        self.inbox += decode_envelopes(frame)
        self.has_input.set()
        return web.Response(status=204)


def now_ms() -> float:
    return time.monotonic() * 1000


async def serve(node_id: NodeId) -> None:
    # Bind first, so that a second process with this id fails before it touches the log.
    listener = socket.create_server(("127.0.0.1", PORTS[node_id]))
    node = Node(node_id, Path("data", "minimal", node_id))
    app = web.Application()
    app.router.add_put("/kv/{key:.+}", node.put)
    app.router.add_get("/kv/{key:.+}", node.get)
    app.router.add_post("/raft", node.receive)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.SockSite(runner, listener).start()
    await asyncio.gather(node.run(), *(node.deliver_to(peer) for peer in node.outboxes))


def main() -> None:
    parser = argparse.ArgumentParser(description="Run one node of a minimal Raft cluster.")
    parser.add_argument("node", choices=PORTS)
    node_id = NodeId(parser.parse_args().node)
    try:
        asyncio.run(serve(node_id))
    except (FatalNodeError, OSError) as error:
        sys.exit(f"{node_id}: {error}")
    except KeyboardInterrupt:
        pass


if __name__ == "__main__":
    main()
