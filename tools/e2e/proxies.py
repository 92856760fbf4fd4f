"""Run the documented proxy configurations in front of three nodes, for a client that never retries.

The configurations come from docs/operations/proxies.md and examples/nginx.conf. Only their addresses and
paths are replaced, and the other nodes are added. Each proxy must:

- stop using a killed node, for REST and for gRPC, and use it again after its restart;
- pass on a client's disconnect, so that a paused node doesn't apply an abandoned write.
"""

import argparse
import asyncio
import os
import re
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import aiohttp
import grpc

from raftkv.launcher import HOST, reserve_ports
from scripts.release import REPOSITORY
from tools.bench.common.harness import (
    Cluster,
    Host,
    StandaloneNode,
    assign_hosts,
    echo,
    make_parser,
    make_temp_directory,
    report_verdict,
    run_main,
    running_nodes,
)
from tools.e2e.programs import ProgramRunner
from tools.e2e.web_servers import find_executable, make_cluster_upstream, render_example_config, start_nginx
from tools.harness.certificates import ca
from tools.harness.cluster import HarnessNode, send_once
from tools.harness.waiting import until

PAGE = REPOSITORY / "docs/operations/proxies.md"
# The examples need the same ports on all nodes, so each node has its own address.
ADDRESSES = ("127.0.0.11", "127.0.0.12", "127.0.0.13")
DEADLINE_S = 30

# A proxy has settled once this many requests in a row succeed. They span two rounds of its health checks.
SUCCESSES_IN_A_ROW = 40
REQUEST_INTERVAL_S = 0.1
WARM_UP_WRITES = 30
# etcd's ``RangeRequest`` for the key "k".
RANGE_REQUEST = b"\n\x01k"


class Ports(NamedTuple):
    proxy: int
    rest: int
    grpc: int


def read_example(title: str, ports: Ports) -> str:
    """Return the first code block under a heading, with this run's ports and certificates."""
    match = re.search(rf"^## {title}\n.*?^```\w*\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    assert match is not None, f"{PAGE} has no example for {title}"
    text = match[1].replace("8001", str(ports.rest)).replace("2379", str(ports.grpc))
    return text.replace("/etc/raftkv/", "./").replace("/etc/proxy/", "./")


def add_nodes(text: str, pattern: str, separator: str) -> str:
    """Repeat each match of ``pattern``, which names the node kv1, for all nodes."""

    def repeat(match: re.Match[str]) -> str:
        return separator.join(
            match[0].replace("kv1.internal", address).replace("kv1", f"kv{number}")
            for number, address in enumerate(ADDRESSES, 1)
        )

    return re.sub(pattern, repeat, text)


def start_traefik(programs: ProgramRunner, ports: Ports) -> None:
    text = read_example("Traefik", ports).replace("kv.example.com", "localhost")
    programs.write("dynamic.yml", add_nodes(text, r'\{url: "[^"]*"\}', ", "))
    programs.start(
        "traefik",
        find_executable("traefik"),
        f"--entrypoints.web.address={HOST}:{ports.proxy}",
        "--providers.file.filename=dynamic.yml",
        "--global.checknewversion=false",
    )


def start_caddy(programs: ProgramRunner, ports: Ports) -> None:
    text = read_example("Caddy", ports).replace("kv.example.com", f"localhost:{ports.proxy}")
    sites = add_nodes(text, r"https://kv1\.internal:\d+", " ")
    programs.write("Caddyfile", f"{{\nadmin off\nauto_https off\n}}\n{sites}")
    environment = os.environ | {"HOME": str(programs.directory)}
    programs.start("caddy", find_executable("caddy"), "run", env=environment)


def start_haproxy(programs: ProgramRunner, ports: Ports) -> None:
    text = read_example("HAProxy", ports).replace(":443", f"{HOST}:{ports.proxy}")
    text = text.replace("verifyhost kv1.internal", "verifyhost localhost")
    programs.write("haproxy.cfg", add_nodes(text, r" *server kv1 .*\n", ""))
    programs.start("haproxy", find_executable("haproxy"), "-db", "-f", "haproxy.cfg")


# These examples use TLS and serve gRPC. The one for nginx does neither.
TLS_PROXIES: dict[str, Callable[[ProgramRunner, Ports], None]] = {
    "traefik": start_traefik,
    "caddy": start_caddy,
    "haproxy": start_haproxy,
}


class ProxyClient:
    """Sends requests through a proxy, without retries. ``ca_file`` is None without TLS and gRPC."""

    def __init__(self, cluster: Cluster, url: str, ca_file: Path | None) -> None:
        self._session = cluster.session
        self._url = url
        self._channel = None
        if ca_file is not None:
            credentials = grpc.ssl_channel_credentials(ca_file.read_bytes())
            options = [("grpc.enable_retries", 0), ("grpc.max_reconnect_backoff_ms", 200)]
            self._channel = grpc.aio.secure_channel(url.removeprefix("https://"), credentials, options)

    async def close(self) -> None:
        if self._channel is not None:
            await self._channel.close()

    async def put(self, key: str, timeout_s: float = 5) -> str | None:
        """Write a key, and return the node that has responded, or None after a failure."""
        with suppress(aiohttp.ClientError, TimeoutError):
            timeout = aiohttp.ClientTimeout(total=timeout_s)
            async with self._session.put(
                f"{self._url}/v1/kv/{key}", data=b"v", timeout=timeout, middlewares=[send_once]
            ) as response:
                return response.headers["Raftkv-Node"] if response.ok else None
        return None

    async def _read_with_grpc(self) -> bool:
        if self._channel is None:
            return True
        with suppress(grpc.RpcError):
            await self._channel.unary_unary("/etcdserverpb.KV/Range")(RANGE_REQUEST, timeout=5)
            return True
        return False

    async def until_served_by(self, nodes: Sequence[HarnessNode]) -> None:
        """Wait until requests no longer fail, and all of ``nodes`` get some."""
        served_by: list[str] = []
        names = {node.name for node in nodes}

        async def has_settled() -> bool:
            await asyncio.sleep(REQUEST_INTERVAL_S)
            name = await self.put("k")
            if name is not None and await self._read_with_grpc():
                served_by.append(name)
            else:
                served_by.clear()
            return len(served_by) >= SUCCESSES_IN_A_ROW and set(served_by) == names

        await until(has_settled, f"{sorted(names)} serve all requests to {self._url}", DEADLINE_S)


async def check_dead_node(cluster: Cluster, client: ProxyClient) -> None:
    leader = await cluster.leader()
    leader.kill()
    await client.until_served_by(cluster.others(leader))
    leader.start()
    await client.until_served_by(cluster.nodes)


async def check_abandoned_writes(cluster: Cluster, client: ProxyClient) -> None:
    leader = await cluster.leader()
    follower = cluster.others(leader)[0]
    # The proxy needs spare connections, because a health check may take one. While Traefik and Caddy open
    # another, they may miss a disconnect, and send the write once the node has resumed.
    await asyncio.gather(*(client.put("k") for _ in range(WARM_UP_WRITES)))
    follower.pause()
    try:
        # One write after the other, until the proxy picks the paused node.
        for number in range(100):
            if await client.put(f"key{number}", timeout_s=0.5) is None:
                break
        else:
            raise AssertionError("no write has gone to the paused node")
        await cluster.put(leader, f"key{number}", "newer")
        # Nothing shows when the proxy has closed its connection to the node.
        await asyncio.sleep(0.5)
    finally:
        follower.resume()
    await client.until_served_by(cluster.nodes)
    value = (await cluster.get(leader, f"key{number}")).raw
    assert value == b"newer", "the paused node has applied a write whose client had given up"


async def check_proxy(name: str, parent_directory: Path | None) -> None:
    directory = make_temp_directory(parent_directory)
    ports = Ports(*reserve_ports(3))
    files = ca().issue_node_cert(["localhost", *ADDRESSES])
    uses_tls = name in TLS_PROXIES
    nodes: list[HarnessNode] = [*StandaloneNode.plan_cluster(directory, len(ADDRESSES))]
    assign_hosts(nodes, [Host(address) for address in ADDRESSES])
    for node in nodes:
        node.port = ports.rest
        node.options = (f"--grpc-listen={node.host}:{ports.grpc}",)
        node.tls = (files.certificate, files.key, files.ca) if uses_tls else None
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=files.ca))
    async with running_nodes(
        Cluster(nodes, aiohttp.ClientSession(connector=connector), directory)
    ) as cluster:
        with ProgramRunner(directory) as programs:
            if uses_tls:
                programs.write("ca.crt", files.ca.read_text())
                programs.write("kv.crt", files.certificate.read_text())
                programs.write("kv.key", files.key.read_text())
                programs.write("kv.pem", files.certificate.read_text() + files.key.read_text())
                TLS_PROXIES[name](programs, ports)
                client = ProxyClient(cluster, f"https://localhost:{ports.proxy}", files.ca)
            else:
                start_nginx(programs, render_example_config(make_cluster_upstream(cluster, ports.proxy)))
                client = ProxyClient(cluster, f"http://{HOST}:{ports.proxy}/raftkv", None)
            try:
                await client.until_served_by(nodes)
                await check_abandoned_writes(cluster, client)
                await check_dead_node(cluster, client)
            finally:
                await client.close()
    echo(f"{name} stops using a dead node, and passes on a client's disconnect")


async def run(options: argparse.Namespace) -> None:
    for name in ("nginx", *TLS_PROXIES):
        if options.only in (None, name):
            await check_proxy(name, options.directory)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e proxies", "Run the documented proxies in front of three nodes, and kill one.")
    parser.add_argument("--only", choices=("nginx", *TLS_PROXIES), help="test only this proxy")
    asyncio.run(run(parser.parse_args(arguments)))
    return report_verdict("proxies", [])


if __name__ == "__main__":
    run_main(main)
