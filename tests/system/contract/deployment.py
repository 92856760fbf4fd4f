"""A deployment of real processes in one configuration, with helpers for operator actions.

| topology | groups (nodes)         | clients connect to | their keys are in     |
|----------|------------------------|--------------------|-----------------------|
| one      | g1 (1)                 | g1                 | g1                    |
| three    | g1 (3)                 | g1                 | g1                    |
| through  | g1 (1), g2 (1), g3 (3) | g2                 | g3                    |
| moving   | g1 (1), g2 (3)         | g2                 | g1 and g2 alternately |

With mutual TLS, only the home cluster g1 has the root token. The other groups learn from g1 that credentials
are required.
"""

import asyncio
import secrets
import signal
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import IO, Any

from raftkv.cli.admin.certificates import CertificateAuthority
from raftkv.cli.node.serve import serve
from raftkv.launcher import HOST, NodeProcess, kill_all, reserve_ports
from tests.system.contract import front_ends, program
from tests.system.contract.configurations import Api, Configuration, Security, Topology
from tests.system.contract.front_ends import LONG_TTL_S, Endpoint, Failure, FrontEnd, Rest, User
from tools.harness.forked import ForkedNode, fork_command
from tools.harness.metrics import sum_metric
from tools.harness.waiting import DEADLINE_S, until

TAG = "{contract}"  # common prefix that puts all checks' keys in one shard
SHARD = zlib.crc32(TAG[1:-1].encode()) >> 24
GROUP_SIZES = {Topology.ONE: [1], Topology.THREE: [3], Topology.THROUGH: [1, 1, 3], Topology.MOVING: [1, 3]}
FRONT_ENDS: dict[Api, type[FrontEnd]] = {
    Api.REST: front_ends.Rest,
    Api.CLIENT: front_ends.Client,
    Api.ASYNC_CLIENT: front_ends.AsyncClient,
    Api.ETCD: front_ends.Etcd,
    Api.EMBEDDED: front_ends.Embedded,
}


class Node(NodeProcess):
    """``raftkv serve``, or a program that embeds a node."""

    settings: dict[str, Any]  # further options, by their names in ``raftkv.Config``
    program_port = 0  # nonzero if the node is embedded
    machine: program.NoOpStateMachine | None = None  # the embedding program's custom state machine

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint(self.url, self.program_port)

    def _spawn(self, wrapper: Sequence[str], output: int | IO[bytes]) -> None:
        flags = {parameter.name: parameter.opts[0] for parameter in serve.params}
        options = [
            flags[name] + ("" if value is True else f"={value}") + ("ms" if name.endswith("_ms") else "")
            for name, value in self.settings.items()
        ]
        main = None
        if self.program_port:
            settings = {"node_id": self.name, "data_dir": self.data_dir, "cluster": self.cluster}
            settings |= {"listen": f"{self.host}:{self.port}", "peer_listen": self.peer_address}
            settings |= zip(("tls_cert", "tls_key", "tls_ca"), self.tls or (), strict=False)
            main = partial(program.main, self.program_port, settings | self.settings, self.machine)
        self.process = ForkedNode([*self.arguments, *options], self.log_path, main)

    def _has_stopped(self) -> bool:
        return self.process.has_stopped()


class Deployment:
    """The nodes, users and clients of one configuration. Built by ``origins.deployed``."""

    def __init__(self, configuration: Configuration, directory: Path) -> None:
        self.configuration = configuration
        self.directory = directory
        self.groups: dict[str, list[Node]] = {}
        self.anonymous = self.root = self.admin = self.app = User()
        """``root`` has the root token, ``admin`` may do everything, ``app`` may use the checks' keys."""
        self.prefix = TAG  # for the keys of the current check
        self._clients = AsyncExitStack()
        self._all_nodes: list[Node] = []
        self._moving: asyncio.Task[None] | None = None
        self._commands = count()
        self._moves = 0
        self._group = "g1"  # the shard's current owner
        self._may_move = asyncio.Lock()

    # -- nodes ---------------------------------------------------------------------------------------------

    @property
    def nodes(self) -> list[Node]:
        return [node for group in self.groups.values() for node in group]

    @property
    def home(self) -> list[Node]:
        return self.groups["g1"]

    @property
    def entries(self) -> list[Node]:
        """The nodes that clients connect to."""
        return self.groups.get("g2", self.home)

    @property
    def owners(self) -> list[Node]:
        """The nodes that store the clients' keys. Faults are injected into these nodes."""
        return list(self.groups.values())[-1]

    def plan_group(self, name: str, size: int) -> list[Node]:
        """Configure the nodes of a new cluster without starting them."""
        (self.directory / name).mkdir()
        nodes = Node.plan_cluster(self.directory / name, size)
        for node in nodes:
            node.group = name
            # These timeouts never expire, so only a request's own timeout can end the request.
            timeouts = "request_timeout_ms", "max_request_timeout_ms", "drain_ms"
            node.settings = dict.fromkeys(timeouts, LONG_TTL_S * 1000)
            node.settings["work_budget"] = 10_000  # so that a transaction can exceed it
            if self.configuration.api == Api.EMBEDDED:
                (node.program_port,) = reserve_ports(1)
            if self.configuration.is_secured:
                node.settings["audit_log"] = node.log_path.with_suffix(".audit")
                if name == "g1" or not self.configuration.has_tls:
                    node.settings["root_token_file"] = self.directory / "root.token"
            if self.configuration.has_tls:
                files = self.directory / "tls" / node.host
                node.tls = files / "tls.crt", files / "tls.key", files / "ca.crt"
                node.settings["client_cert_auth"] = True
        self._all_nodes += nodes
        return nodes

    @asynccontextmanager
    async def spare_cluster(self, machine: program.NoOpStateMachine | None = None) -> AsyncIterator[Node]:
        """Run a new single-node cluster that isn't part of the store."""
        (node,) = self.plan_group(f"spare{len(self._all_nodes)}", 1)
        node.machine = machine
        try:
            await self.start([node])
            yield node
        finally:
            node.kill()

    async def start(self, nodes: Sequence[Node], probe: str = "/readyz") -> None:
        """Start dead nodes, resume paused nodes, and wait until all pass the probe."""
        for node in nodes:
            node.resume() if node.alive else node.start()
        for node in nodes:
            await self.eventually(partial(self.rest(self.anonymous, node).request, "GET", probe))
            if node.program_port:
                await until(partial(_is_listening, node.program_port), f"the program of {node.title} listens")

    async def stop(self, nodes: Sequence[Node]) -> None:
        """Send SIGTERM, and assert that the nodes exit with status 0."""
        for node in nodes:
            node.signal(signal.SIGTERM)
        await until(lambda: not any(node.alive for node in nodes), "the nodes stop")
        assert [node.exit_status for node in nodes] == [0] * len(nodes)

    async def heal(self) -> None:
        """End all faults, and wait until clients are served."""
        await self.start(self.nodes)
        for node in self.entries:
            await self.eventually(partial(self.rest(self.admin, node).get, TAG))

    async def leader(self) -> Node:
        """Wait for the ``owners``, which must all be running, to agree on a leader, and return it."""
        clients = {node: self.rest(self.admin, node) for node in self.owners}
        leaders = []

        async def agreed() -> bool:
            names = {(await client.request("GET", "/v1/status"))["leader"] for client in clients.values()}
            leaders[:] = [node for node in clients if {node.name} == names]
            return bool(leaders)

        await until(agreed, "the nodes agree on a leader")
        return leaders[0]

    async def carried_calls(self) -> int:
        """Count the calls served over WebSockets since startup. All nodes must be running."""
        pages = [await self.rest(self.admin, node).request("GET", "/metrics") for node in self.nodes]
        return sum(int(sum_metric(page.decode(), "raftkv_websocket_calls_total")) for page in pages)

    async def eventually(self, call: Callable[[], Awaitable[Any]]) -> Any:
        """Retry a call until it succeeds."""
        results: list[Any] = []

        async def succeeds() -> bool:
            try:
                results[:] = [await call()]
            except Failure as failure:
                results[:] = [failure]
            return not isinstance(results[0], Failure)

        try:
            await until(succeeds, "a call succeeds")
        except AssertionError as error:
            raise error from results[0]
        return results[0]

    # -- clients, which are closed after each check --------------------------------------------------------

    def key(self, name: str = "") -> str:
        """Return a key, prefix or lock name that no other check uses."""
        return self.prefix + name

    def connect(self, user: User | None = None, *nodes: Node, timeout_s: float = DEADLINE_S) -> FrontEnd:
        """Open the configuration's front end, by default as ``app`` and against the ``entries``."""
        cls = FRONT_ENDS[self.configuration.api]
        if cls is front_ends.Embedded and user not in (None, self.app):
            cls = front_ends.AsyncClient  # ``node.database`` is for the program itself: users use its port
        options: dict[str, Any] = {}
        if self.configuration.has_python_client:
            options = {"opening_key": TAG} if self.configuration.websocket else {"websocket": False}
        return self.opened(cls, user or self.app, nodes or self.entries, timeout_s, **options)

    def rest(self, user: User, *nodes: Node) -> Rest:
        """Open a client for REST-only operations, by default against the ``entries``."""
        return self.opened(Rest, user, nodes or self.entries)

    def opened[FrontEndT: FrontEnd](
        self,
        cls: type[FrontEndT],
        user: User,
        nodes: Sequence[Node],
        timeout_s: float = DEADLINE_S,
        **options: Any,
    ) -> FrontEndT:
        client = cls([node.endpoint for node in nodes], user, timeout_s, **options)
        self._clients.push_async_callback(client.close)
        return client

    async def close_clients(self) -> None:
        await self._clients.aclose()

    # -- the operator ----------------------------------------------------------------------------------------

    async def run(self, *arguments: object) -> str:
        """Run ``raftkv``, and return its output. Raises ``Failure`` with the code "exit N"."""
        path = self.directory / f"command-{next(self._commands)}.log"
        process = fork_command(list(map(str, arguments)), path)
        try:
            await until(lambda: process.poll() is not None, f"raftkv {arguments[0]} ends")
        finally:
            process.kill()
            process.wait()
        output = path.read_text()
        if process.returncode:
            raise Failure(
                f"exit {process.returncode}", "unknown" if process.returncode == 3 else "not_applied", output
            )
        return output

    async def command(self, *arguments: object, user: User | None = None, at: Sequence[Node] = ()) -> str:
        """Run ``raftkv`` against some nodes. Default: as ``admin``, at the home cluster."""
        user = user or self.admin
        files = {"--ca": user.ca, "--cert": user.cert, "--cert-key": user.key}
        if user.token:
            files["--token-file"] = self._secret(f"{user.name}.token", user.token)
        options = [f"{option}={path}" for option, path in files.items() if path]
        return await self.run(
            *arguments, *options, f"--endpoints={urls(at or self.home)}", f"--timeout={DEADLINE_S}"
        )

    def _secret(self, name: str, text: str) -> Path:
        path = self.directory / name
        if not path.exists():
            path.touch(0o600)
            path.write_text(text)
        return path

    def create_secrets(self) -> None:
        if self.configuration.has_tls:
            self.anonymous = User(ca=CertificateAuthority(self.directory / "tls").issue_node_cert([HOST]).ca)
        if self.configuration.is_secured:
            token = secrets.token_hex(32)
            self._secret("root.token", token)
            self.root = self.admin = replace(self.stranger("root"), token=token)

    def stranger(self, name: str) -> User:
        """Create well-formed credentials without registering the user in the store."""
        if not self.configuration.has_tls:
            return User(name, token=secrets.token_hex(32))
        ca, cert, key = CertificateAuthority(self.directory / "tls").issue_user_cert(name)
        return User(name, ca=ca, cert=cert, key=key)

    async def add_user(self, name: str, *permissions: dict[str, Any], **fields: Any) -> User:
        """Create a user and a role of the same name. ``fields`` are sent to ``PUT /v1/users/{name}``."""
        operator = self.rest(self.admin)
        await operator.request("PUT", f"/v1/roles/{name}", json={"permissions": permissions})
        await operator.request("PUT", f"/v1/users/{name}", json={"roles": [name], **fields})
        return await self.credentials(name)

    async def credentials(self, name: str) -> User:
        """Issue new credentials for an existing user."""
        if self.configuration.security != Security.TOKENS:
            return self.stranger(name)
        created = await self.rest(self.admin).request("POST", "/v1/tokens", json={"user": name})
        return User(name, token=created["token"])

    # -- the shard of the checks' keys ---------------------------------------------------------------------

    async def move_to(self, group: str) -> None:
        """Move the shard to ``group``, and wait for the move to complete."""
        operator = Rest([node.endpoint for node in self.home], self.admin)

        async def has_arrived() -> bool:
            shard = (await self.eventually(partial(operator.request, "GET", "/v1/shards")))["shards"][SHARD]
            return (shard["group"], shard["moves_to"], shard["wanted"]) == (group, None, None)

        try:
            await self.eventually(partial(operator.request, "PUT", f"/v1/moves/{SHARD}", json={"to": group}))
            await until(has_arrived, f"the shard is in {group}")
            self._group = group
        finally:
            await operator.close()

    def keep_moving(self) -> None:
        async def move() -> None:
            while True:
                async with self._may_move:
                    await self.move_once()

        self._moving = asyncio.create_task(move())

    async def move_once(self) -> None:
        """Move the shard to the other group in the moving topology. Use inside ``shard_at_rest``."""
        if self._moving is not None:
            await self.move_to("g1" if self._group == "g2" else "g2")
            self._moves += 1

    async def wait_for_shard_move(self) -> None:
        """In the moving topology, wait until the shard has moved to another group."""
        if (moving := self._moving) is not None:
            target_moves = self._moves + 2  # the current move may be complete already
            await until(lambda: self._moves >= target_moves or moving.done(), "the shard moves")
            if moving.done():
                moving.result()

    @asynccontextmanager
    async def shard_at_rest(self) -> AsyncIterator[None]:
        """Pin the shard to the ``owners``. Inside the block, only ``move_once`` moves it."""
        async with self._may_move:
            if self._moving is not None:
                await self.move_to("g2")
            yield

    # -- teardown --------------------------------------------------------------------------------------------

    def logs(self) -> str:
        return "\n".join(f"--- {node.log_path}\n{node.log_tail(5)}" for node in self._all_nodes)

    def tracebacks(self) -> list[Path]:
        """Return the paths of the logs that contain a traceback."""
        paths = [node.log_path for node in self._all_nodes if node.log_path.exists()]
        return [path for path in paths if "Traceback" in path.read_text(errors="replace")]

    async def close(self) -> None:
        kill_all(self._all_nodes)
        if self._moving is not None:
            self._moving.cancel()
            await asyncio.gather(self._moving, return_exceptions=True)
        await self.close_clients()


def urls(nodes: Sequence[Node]) -> str:
    return ",".join(node.url for node in nodes)


def make_permission(actions: str, prefix: str) -> dict[str, Any]:
    """Build a permission from comma-separated ``actions``, such as "read,write"."""
    return {"actions": actions.split(","), "prefix": prefix}


async def _is_listening(port: int) -> bool:
    with suppress(OSError):
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.close()
        return True
    return False
