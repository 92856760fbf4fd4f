"""The soak test's infrastructure: three secured nodes behind nginx, and operator actions on them."""

import asyncio
import shutil
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import aiohttp

from raftkv.launcher import HOST, reserve_ports, stop_all
from tools.bench.common.harness import Cluster, RunError, StandaloneNode
from tools.e2e.builds import LONG_TIMEOUT_OPTIONS, Build
from tools.e2e.programs import ProgramRunner
from tools.e2e.web_servers import (
    EXAMPLE_PROXY,
    make_cluster_upstream,
    render_example_config,
    start_nginx,
    until_served,
)
from tools.harness import access
from tools.harness.cluster import HarnessNode
from tools.harness.disk_faults import mount_tmpfs, unmount
from tools.harness.waiting import DEADLINE_S
from tools.nemesis.certificates import RoundCredentials
from tools.nemesis.disks import fill_disk

_SMALL_DISK = "96m"


class SoakDeployment:
    """Three secured nodes behind nginx.

    The long-lived node is restarted only for the upgrade, and has a small disk that can be filled.
    """

    def __init__(self, directory: Path, options: Sequence[str], stack: AsyncExitStack) -> None:
        """Prepare the deployment without starting it. Everything stops when ``stack`` closes.

        Raises:
            RunError: The small disk can't be mounted.
        """
        self.directory = directory
        self._stack = stack
        self._disk = directory / "small-disk"
        if mount_error := mount_tmpfs(self._disk, _SMALL_DISK):
            raise RunError(mount_error)
        stack.callback(unmount, self._disk)
        stack.callback(shutil.copytree, self._disk, directory / "small-disk-copy")
        self._certificates = stack.enter_context(RoundCredentials(directory, ()))
        self.ca = self._certificates.files[2]
        self.cluster = self.plan_cluster(directory, options)
        self.long_lived_node = self.cluster.nodes[0]
        self.long_lived_node.data_dir = self._disk / self.long_lived_node.name
        (self.port,) = reserve_ports(1)
        self.url = f"https://{HOST}:{self.port}{EXAMPLE_PROXY.prefix}"
        self._proxy = stack.enter_context(ProgramRunner(directory))

    def plan_cluster(self, directory: Path, options: Sequence[str] = ()) -> Cluster:
        """Return three secured nodes, which aren't started yet."""
        options = (*LONG_TIMEOUT_OPTIONS, "--root-token-file", str(self._certificates.token_file), *options)
        nodes: list[HarnessNode] = [*StandaloneNode.plan_cluster(directory, 3, options=options)]
        for node in nodes:
            node.tls = self._certificates.files
        self._stack.callback(stop_all, nodes)
        connector = aiohttp.TCPConnector(ssl=access.get_tls_context() or True)
        session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(DEADLINE_S))
        self._stack.push_async_callback(session.close)
        return Cluster(nodes, session, directory)

    async def start(self, build: Build) -> None:
        for node in self.cluster.nodes:
            build.install(node)
            node.start()
        await self.cluster.leader()
        for node in self.cluster.nodes:
            build.check_node(node)
        await self._start_proxy()

    async def _start_proxy(self) -> None:
        """Start nginx with the example configuration, and TLS to both clients and nodes."""
        certificate, key, ca = self._certificates.files
        server = render_example_config(make_cluster_upstream(self.cluster, self.port))
        server = server.replace(f":{self.port};", f":{self.port} ssl;")
        start_nginx(
            self._proxy,
            f"ssl_certificate {certificate}; ssl_certificate_key {key};",
            f"proxy_ssl_verify on; proxy_ssl_trusted_certificate {ca}; proxy_ssl_name localhost;",
            server.replace("http://raftkv", "https://raftkv"),
        )
        await until_served(self.cluster.session, f"{self.url}/readyz")

    async def check_auth_required(self) -> None:
        for url in (self.url, *(node.url for node in self.cluster.nodes)):
            async with self.cluster.session.get(f"{url}/v1/kv") as response:
                assert response.status == 401, f"{url} returns {response.status} without a token"

    async def restart(self, node: HarnessNode, build: Build) -> None:
        await node.terminate()
        build.install(node)
        node.start()
        await self.cluster.until_serving(node)
        assert node.alive, f"{node.name} doesn't start:\n{node.log_tail(10)}"
        build.check_node(node)
        await self.cluster.until_caught_up(node)

    async def transfer_leadership(self, node: HarnessNode) -> None:
        async def try_transfer() -> bool:
            reply = await self.cluster.request("POST", node, "/v1/cluster/leader", json={"id": node.name})
            return reply.status == 200

        await self.cluster.until(try_transfer, f"the transfer of leadership to {node.name}")

    async def renew_certificate(self) -> None:
        """Renew the certificate, restart nginx to load it, and wait until all ports serve it."""
        self._certificates.renew()
        expected = ssl.PEM_cert_to_DER_cert(self._certificates.files[0].read_text())
        self._proxy.close()
        await self._start_proxy()

        async def is_served() -> bool:
            ports = (self.port, *(node.port for node in self.cluster.nodes))
            await asyncio.sleep(0.5)
            served = [await asyncio.to_thread(ssl.get_server_certificate, (HOST, port)) for port in ports]
            return set(map(ssl.PEM_cert_to_DER_cert, served)) == {expected}

        await self.cluster.until(is_served, "the new certificate on all ports")

    @asynccontextmanager
    async def full_disk(self) -> AsyncIterator[None]:
        """Keep the long-lived node's disk full during the block, which starts once the node warns."""

        async def has_warning() -> bool:
            return f"{self.long_lived_node.name}/disk_full" in await self.fetch_warnings()

        filler = self._disk / "other-data"
        try:
            await asyncio.to_thread(fill_disk, filler)
            await self.cluster.until(has_warning, "the warning of the full disk")
            yield
        finally:
            filler.unlink()

    async def fetch_warnings(self) -> dict[str, str]:
        """Return the warnings of all nodes, keyed by warning name."""
        statuses = [await self.cluster.require_status(node) for node in self.cluster.nodes]
        return {name: text for status in statuses for name, text in status["warnings"].items()}
