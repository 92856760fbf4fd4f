"""Initial members for bootstrap tests, with simulated disks and direct message delivery."""

import asyncio
import contextlib
from collections.abc import Callable
from random import Random

from raftkv.config import Address, Config
from raftkv.consensus.log import Log
from raftkv.consensus.membership import decode_membership
from raftkv.consensus.types import Entry, Index, NodeId
from raftkv.errors import FatalNodeError
from raftkv.server.bootstrap.initial_members import ClusterBootstrap
from raftkv.server.bootstrap.rules import (
    InitialMemberMessage,
    decide_admission,
    decode_bootstrap_message,
    encode_bootstrap_message,
)
from raftkv.sim.world.files import SimFileSystem
from raftkv.storage.bootstrap import InitialClusterState, initialize_log, load_or_create_identity
from raftkv.storage.identity import NodeIdentity, generate_hex_id
from raftkv.storage.startup import open_storage
from tests.support.storage.samples import DIRECTORY

NAMES = ("n1", "n2", "n3")


async def simulate_latency() -> None:
    """Wait for 1 ms of network latency, during which the caller may be cancelled."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.001):
            await asyncio.Event().wait()


class SimulatedMember:
    """An initial member: its disk and, once started, its bootstrap task."""

    def __init__(
        self, name: str, network: dict[str, SimulatedMember], initial_members: tuple[str, ...] = NAMES
    ) -> None:
        self.name = NodeId(name)
        self.network = network
        network[f"{name}:1"] = self
        cluster = {NodeId(member): Address(member, 1) for member in initial_members}
        self.config = Config(self.name, DIRECTORY, Address("h", 1), Address("h", 2), cluster)
        self.seed = Random(name)
        self.bootstrap: ClusterBootstrap | None = None
        self.task: asyncio.Task[NodeIdentity] | None = None
        self.before_log_init: Callable[[], None] = lambda: None  # called before the log is initialized
        self.lose_disk()

    def lose_disk(self) -> None:
        self.files = SimFileSystem(Random(self.seed.random()))
        self.files.make_directory(DIRECTORY)

    @property
    def identity(self) -> NodeIdentity:
        return load_or_create_identity(self.files, DIRECTORY, self.name)

    def start(self) -> None:
        identity = self.identity
        if identity.cluster_id:
            return

        async def create_log(initial_state: InitialClusterState) -> NodeIdentity:
            self.before_log_init()
            return initialize_log(self.files, DIRECTORY, identity, initial_state)

        self.bootstrap = ClusterBootstrap(
            self.config,
            identity,
            send_request=self.send_request,
            create_log=create_log,
            generate_id=lambda: generate_hex_id(self.files),
        )
        self.task = asyncio.create_task(self.bootstrap.run())

    async def stop(self) -> None:
        if self.task is not None:
            self.task.cancel()
            await asyncio.gather(self.task, return_exceptions=True)
        self.bootstrap = self.task = None

    async def send_request(self, address: str, request: bytes) -> bytes:
        await simulate_latency()
        response = self.network[address].handle_request(request)
        await simulate_latency()
        if response is None:
            raise ConnectionRefusedError("nobody listens there")
        return response

    def handle_request(self, request: bytes) -> bytes | None:
        if self.task is not None and not self.task.done():
            assert self.bootstrap is not None
            return self.bootstrap.handle_bootstrap_request(request)
        message = decode_bootstrap_message(request)
        identity = self.identity
        if not identity.cluster_id or self.task is None or not isinstance(message, InitialMemberMessage):
            return None
        log = Log(self.log)  # respond as a running member would
        members = decode_membership(log.slice(Index(1), 1 << 20)[0].data)
        response = decide_admission(
            message,
            [members],
            identity.cluster_id,
            client_url="http://n",
            has_connected_before=False,
            log=log,
        )
        return None if response is None else encode_bootstrap_message(response)

    @property
    def log(self) -> tuple[Entry, ...]:
        opened = open_storage(self.files, DIRECTORY, self.identity.cluster_id, self.name)
        opened.wal.close()
        return tuple(opened.recovery.log.entries)

    @property
    def failure(self) -> FatalNodeError | None:
        if self.task is None or not self.task.done():
            return None
        error = self.task.exception()
        assert error is None or isinstance(error, FatalNodeError)
        return error


def make_initial_members(*names: str) -> list[SimulatedMember]:
    network: dict[str, SimulatedMember] = {}
    return [SimulatedMember(name, network, names or NAMES) for name in names or NAMES]
