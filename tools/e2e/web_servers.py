"""Run a Django site under uWSGI and gunicorn, behind nginx and Traefik, and kill the leader.

Both servers load the site before they fork their workers. One proxy sits both in front of the servers and
between the workers and the nodes. Three proxies are tested:

- nginx with a minimal configuration. It normalizes paths and doesn't forward WebSocket upgrades.
- nginx with ``examples/nginx.conf``. It serves the nodes under a path prefix and forwards upgrades.
- Traefik with a minimal configuration. It normalizes paths and forwards upgrades.

The nodes' metrics must show that calls use WebSockets if and only if the proxy forwards upgrades. A separate
check lets nginx close idle sockets.
"""

import argparse
import asyncio
import json
import os
import re
import shutil
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count, cycle
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp

from raftkv import AsyncClient, Client
from raftkv.launcher import HOST, reserve_ports
from scripts.release import REPOSITORY
from tools.bench.common.harness import (
    Cluster,
    RunError,
    echo,
    make_parser,
    report_verdict,
    run_main,
    running_cluster,
)
from tools.bench.common.old_build import cached_build
from tools.e2e.programs import ProgramRunner
from tools.harness.metrics import sum_metric
from tools.harness.waiting import until
from tools.harness.web_servers import DJANGO_APP, NGINX_MAIN, PATH, read_with_long_timeouts

NGINX_EXAMPLE = REPOSITORY / "examples/nginx.conf"
WSGI_PROGRAM = Path(__file__).parent / "clients/wsgi_program.py"
DEADLINE_S = 120
WORKERS = 3

# The number of reports, of reads and of watches that each server must serve per phase.
REQUESTS_PER_PHASE = 12

SERVERS = {
    "uwsgi": "uwsgi --http-socket {address} --master --processes {workers} --enable-threads --need-app "
    "--add-header Connection:close --module wsgi_program",
    "gunicorn": "gunicorn --bind {address} --workers {workers} --preload --timeout 0 wsgi_program",
}

# Maps each key to the key that a proxy's path normalization would turn it into, which must stay unchanged.
NORMALIZED_KEYS = {"/data/db": "data/db", "data/https://host": "data/https:/host", "data/a/../b": "data/b"}
KEYS = [*NORMALIZED_KEYS, *NORMALIZED_KEYS.values()]

# Upstream server addresses by proxy port.
Upstreams = Mapping[int, Sequence[str]]


WEBSOCKET_CALLS_METRIC = "raftkv_websocket_calls_total"
OPEN_WEBSOCKETS_METRIC = "raftkv_websockets"


def start_plain_nginx(programs: ProgramRunner, sites: Upstreams, store: Upstreams) -> None:
    start_nginx(programs, render_minimal_config({**sites, **store}))


def start_example_nginx(programs: ProgramRunner, sites: Upstreams, store: Upstreams) -> None:
    start_nginx(programs, render_minimal_config(sites), render_example_config(store))


def render_example_config(store: Upstreams) -> str:
    """Return ``examples/nginx.conf`` with only the addresses replaced."""
    ((port, nodes),) = store.items()
    addresses = dict(zip(("8001", "8002", "8003"), nodes, strict=True)) | {"8080": f"{HOST}:{port}"}
    return re.sub(
        r"127\.0\.0\.1:(\d+)", lambda match: addresses.get(match[1], match[0]), NGINX_EXAMPLE.read_text()
    )


def render_minimal_config(upstreams: Upstreams) -> str:
    lines = []
    for port, addresses in upstreams.items():
        servers = " ".join(f"server {address};" for address in addresses)
        lines.append(f"upstream port{port} {{ {servers} }}")

        # Both Django and the nodes validate the Host header.
        location = f"proxy_pass http://port{port}/; proxy_set_header Host $http_host;"
        lines.append(f"server {{ listen {HOST}:{port}; location / {{ {location} }} }}")
    return "\n".join(lines)


def start_nginx(programs: ProgramRunner, *settings: str) -> None:
    programs.write("site.conf", "\n".join(settings))
    programs.write("nginx.conf", NGINX_MAIN)
    programs.start(
        "nginx", find_executable("nginx"), "-e", "stderr", "-p", str(programs.directory), "-c", "nginx.conf"
    )


def start_traefik(programs: ProgramRunner, sites: Upstreams, store: Upstreams) -> None:
    routers = {}
    services = {}
    options = ["--providers.file.filename=routes.yml", "--global.checknewversion=false"]
    for port, addresses in {**sites, **store}.items():
        name = f"port{port}"
        options.append(f"--entrypoints.{name}.address={HOST}:{port}")
        routers[name] = {"entryPoints": [name], "rule": "PathPrefix(`/`)", "service": name}
        services[name] = {
            "loadBalancer": {"servers": [{"url": f"http://{address}"} for address in addresses]}
        }
    programs.write("routes.yml", json.dumps({"http": {"routers": routers, "services": services}}))
    programs.start("traefik", find_executable("traefik"), *options)


class Proxy(NamedTuple):
    """A proxy under test. ``start`` takes the site and store upstreams; ``prefix`` is the store's path."""

    name: str
    program: str
    start: Callable[[ProgramRunner, Upstreams, Upstreams], None]
    passes_upgrade: bool
    prefix: str = ""


EXAMPLE_PROXY = Proxy(
    "nginx with our example", "nginx", start_example_nginx, passes_upgrade=True, prefix="/raftkv"
)
PROXIES = (
    Proxy("plain nginx", "nginx", start_plain_nginx, passes_upgrade=False),
    EXAMPLE_PROXY,
    Proxy("Traefik", "traefik", start_traefik, passes_upgrade=True),
)


def find_executable(program: str) -> str:
    if (path := shutil.which(program, path=PATH)) is None:
        raise RunError(f"{program} isn't on PATH")
    return path


def write_site(programs: ProgramRunner, old_client: str | None) -> None:
    """Write the site's files, with timeouts long enough for a busy machine."""
    # Otherwise the client would discover the members and bypass the proxy.
    text, replaced = re.subn(
        r"raftkv\.Client\(", "raftkv.Client(learn=False, ", read_with_long_timeouts(DJANGO_APP)
    )
    assert replaced == 1, "the site doesn't create one client"
    programs.write(DJANGO_APP.name, text)
    shutil.copy(WSGI_PROGRAM, programs.directory)
    if old_client is not None:
        (package,) = cached_build(old_client).parents[1].glob("lib/*/site-packages/raftkv")
        (programs.directory / "raftkv").symlink_to(package)


class SiteLoad:
    """Continuously requests one server's pages, and checks each response."""

    def __init__(self, name: str, session: aiohttp.ClientSession, url: str) -> None:
        self.name = name
        self._session = session
        self._url = url
        self.is_stopping = False
        self.numbers: list[int] = []
        self.reads = 0
        self.watches = 0

        # The latest greeting that each worker has served, by PID.
        self.greetings: dict[str, int] = {}

    def start(self, tasks: asyncio.TaskGroup) -> None:
        # One concurrent report per worker prevents a single worker from serving all the other requests.
        for visit in (
            *[self._report_loop] * WORKERS,
            self._home_page_loop,
            self._read_loop,
            self._read_loop,
            self._write_loop,
            self._watch_loop,
        ):
            tasks.create_task(visit())

    async def _request(self, method: str, path: str, **query: str) -> tuple[Any, str]:
        timeout = aiohttp.ClientTimeout(total=DEADLINE_S)
        async with self._session.request(method, self._url + path, params=query, timeout=timeout) as response:
            text = await response.text()
            assert response.status == 200, f"{self.name}: {path} {query} gives {response.status} {text[:200]}"
            return json.loads(text), response.headers["Worker"]

    async def _report_loop(self) -> None:
        while not self.is_stopping:
            page, _ = await self._request("GET", "/report")
            assert page["number"] not in self.numbers, f"{self.name}: two reports are number {page['number']}"
            self.numbers.append(page["number"])

    async def _home_page_loop(self) -> None:
        while not self.is_stopping:
            page, worker = await self._request("GET", "/")
            greeting = int(page["greeting"])
            assert greeting >= self.greetings.get(worker, 0), f"{self.name}: a view has gone back"
            self.greetings[worker] = greeting

    async def _read_loop(self) -> None:
        keys = cycle(KEYS)
        while not self.is_stopping:
            key = next(keys)
            page, _ = await self._request("GET", "/key", key=key)
            assert page["value"] == key, f"{self.name}: a read of {key} returns {page['value']}"
            self.reads += 1

    async def _watch_loop(self) -> None:
        keys = ["config/greeting", *KEYS]
        while not self.is_stopping:
            page, _ = await self._request("GET", "/changes", count=str(len(keys)))
            assert page == {"worker": keys, "master": keys[:3]}, f"{self.name}: watches deliver {page}"
            self.watches += 1

    async def _write_loop(self) -> None:
        """Write and delete a per-server key that path normalization would turn into a shared key."""
        key = f"data/{self.name}/../b"
        values = map(str, count())
        while not self.is_stopping:
            for method, value in (("PUT", next(values)), ("DELETE", None)):
                await self._request(method, "/key", key=key, value=value or "")
                page, _ = await self._request("GET", "/key", key=key)
                assert page["value"] == value, f"{self.name}: {key} is {page['value']} instead of {value}"


async def until_served(session: aiohttp.ClientSession, url: str) -> None:
    async def is_served() -> bool:
        await asyncio.sleep(0.2)
        with suppress(aiohttp.ClientError):
            async with session.get(url) as response:
                return response.status == 200
        return False

    await until(is_served, f"{url} responds with 200", DEADLINE_S)


def make_cluster_upstream(cluster: Cluster, port: int) -> Upstreams:
    return {port: [f"{node.host}:{node.port}" for node in cluster.nodes]}


async def sum_cluster_metric(cluster: Cluster, name: str, **labels: str) -> float:
    """Return the sum of a metric over the running nodes."""
    pages = [await cluster.request("GET", node, "/metrics") for node in cluster.nodes if node.alive]
    return sum(sum_metric(page.raw.decode(), name, **labels) for page in pages)


async def start_sites(cluster: Cluster, programs: ProgramRunner, proxy: Proxy) -> list[SiteLoad]:
    ports = iter(reserve_ports(1 + 2 * len(SERVERS)))
    store_port = next(ports)
    sites = {name: (next(ports), f"{HOST}:{next(ports)}") for name in SERVERS}
    upstreams = {port: [address] for port, address in sites.values()}
    proxy.start(programs, upstreams, make_cluster_upstream(cluster, store_port))
    store_url = f"http://{HOST}:{store_port}{proxy.prefix}"
    await until_served(cluster.session, f"{store_url}/readyz")

    # gunicorn puts its control socket into the home directory.
    directory = str(programs.directory)
    variables = {"RAFTKV_ENDPOINTS": store_url, "PYTHONPATH": directory, "HOME": directory}
    for name, (_, address) in sites.items():
        program, *options = SERVERS[name].format(address=address, workers=WORKERS).split()
        programs.start(name, find_executable(program), *options, env=os.environ | variables)
    for port, _ in sites.values():
        await until_served(cluster.session, f"http://{HOST}:{port}/")
    return [SiteLoad(name, cluster.session, f"http://{HOST}:{port}") for name, (port, _) in sites.items()]


async def run_phase(client: AsyncClient, sites: Sequence[SiteLoad], greeting: int) -> None:
    """Change the greeting. Wait until all workers show it, and until each server has done more work."""

    def make_condition(site: SiteLoad) -> Callable[[], bool]:
        reports = len(site.numbers) + REQUESTS_PER_PHASE
        reads = site.reads + REQUESTS_PER_PHASE
        watches = site.watches + REQUESTS_PER_PHASE
        expected = [greeting] * WORKERS
        return lambda: (
            list(site.greetings.values()) == expected
            and len(site.numbers) >= reports
            and site.reads >= reads
            and site.watches >= watches
        )

    await client.put("config/greeting", str(greeting))
    for site, condition in [(site, make_condition(site)) for site in sites]:
        await until(condition, f"{site.name} goes on, and its workers show greeting {greeting}", DEADLINE_S)


async def check_transport(cluster: Cluster, proxy: Proxy) -> None:
    """Check that the workers, which must be under load, use WebSockets only if the proxy allows them."""
    before = await sum_cluster_metric(cluster, WEBSOCKET_CALLS_METRIC)

    async def use_sockets() -> bool:
        return await sum_cluster_metric(cluster, WEBSOCKET_CALLS_METRIC) >= before + REQUESTS_PER_PHASE

    if proxy.passes_upgrade:
        await until(use_sockets, "calls use WebSockets", DEADLINE_S)
    else:
        assert before == 0, f"behind {proxy.name}, {before:g} calls have used WebSockets"


async def check_proxy(cluster: Cluster, programs: ProgramRunner, proxy: Proxy, *, has_sockets: bool) -> int:
    """Test the sites behind ``proxy`` across a leader failover, and return the number of reports.

    ``has_sockets`` is whether the site's client tries to use WebSockets.
    """

    async def was_upgrade_rejected() -> bool:
        return await sum_cluster_metric(cluster, "raftkv_request_seconds_count", route="/v1/socket") > 0

    urls = [node.url for node in cluster.nodes]
    async with AsyncClient(urls, timeout=DEADLINE_S, websocket=False) as client:
        await client.put("config/greeting", "0")
        for key in KEYS:
            await client.put(key, key)
        sites = await start_sites(cluster, programs, proxy)
        try:
            async with asyncio.TaskGroup() as tasks:
                for site in sites:
                    site.start(tasks)
                await run_phase(client, sites, 1)
                if has_sockets and not proxy.passes_upgrade:
                    await until(was_upgrade_rejected, "a worker tries to open a WebSocket", DEADLINE_S)
                if has_sockets:
                    await check_transport(cluster, proxy)
                (await cluster.leader()).kill()
                await run_phase(client, sites, 2)
                if has_sockets:
                    await check_transport(cluster, proxy)
                for site in sites:
                    site.is_stopping = True
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

        numbers = sorted(number for site in sites for number in site.numbers)
        assert numbers == list(range(1, len(numbers) + 1)), f"the reports have the numbers {numbers}"
        actual = {item.key: item.text for item in (await client.page()).items}
        expected = {key: key for key in KEYS} | {"config/greeting": "2", "reports/count": str(len(numbers))}
        assert actual == expected, f"after {len(numbers)} reports, the store has {actual}"
    return len(numbers)


async def check_idle_sockets(cluster: Cluster, programs: ProgramRunner) -> None:
    """Let nginx close the idle sockets of both clients. No call may fail, and none may be applied twice."""
    (port,) = reserve_ports(1)
    url = f"http://{HOST}:{port}{EXAMPLE_PROXY.prefix}"
    start_nginx(
        programs, "proxy_read_timeout 1s;", render_example_config(make_cluster_upstream(cluster, port))
    )
    await until_served(cluster.session, f"{url}/readyz")

    async def are_closed() -> bool:
        return await sum_cluster_metric(cluster, OPEN_WEBSOCKETS_METRIC) == 0

    async def check_client(key: str, call: Callable[..., Awaitable[Any]]) -> None:
        counts = count(1)

        async def increment() -> None:
            result = await call("increment", key)
            assert result.value == next(counts), f"{key}: an increment was lost or repeated"

        async def uses_a_socket() -> bool:
            before = await sum_cluster_metric(cluster, WEBSOCKET_CALLS_METRIC)
            await increment()
            return await sum_cluster_metric(cluster, WEBSOCKET_CALLS_METRIC) > before

        async def read() -> None:
            assert await call("get", key) is not None, f"{key} is missing"

        for first_call in (read, increment):
            await until(uses_a_socket, f"{key} uses a WebSocket", DEADLINE_S)
            await until(are_closed, "nginx closes the socket", DEADLINE_S)
            await first_call()
        await until(uses_a_socket, f"{key} uses a WebSocket again", DEADLINE_S)

    async with AsyncClient(url, learn=False, timeout=DEADLINE_S) as client:
        await check_client("AsyncClient", lambda method, key: getattr(client, method)(key))
    with Client(url, learn=False, timeout=DEADLINE_S) as blocking:
        await check_client("Client", lambda method, key: asyncio.to_thread(getattr(blocking, method), key))


async def run(options: argparse.Namespace) -> None:
    proxies = [proxy for proxy in PROXIES if options.only in (None, proxy.program)]
    for proxy in proxies:
        async with running_cluster(options.directory) as cluster:
            with ProgramRunner(cluster.directory) as programs:
                write_site(programs, options.client)
                reports = await check_proxy(cluster, programs, proxy, has_sockets=options.client is None)
        echo(f"Behind {proxy.name}, {reports} reports are counted exactly, and all reads and views are right")
    if EXAMPLE_PROXY in proxies:
        async with running_cluster(options.directory) as cluster:
            with ProgramRunner(cluster.directory) as programs:
                await check_idle_sockets(cluster, programs)
        echo("No call fails after nginx has closed an idle WebSocket")


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e web-servers", "Run a Django site behind proxies, and kill the leader.")
    parser.add_argument("--only", choices=("nginx", "traefik"), help="test only this proxy")
    parser.add_argument("--client", metavar="COMMIT", help="run the site with the client from this commit")
    asyncio.run(run(parser.parse_args(arguments)))
    return report_verdict("web-servers", [])


if __name__ == "__main__":
    run_main(main)
