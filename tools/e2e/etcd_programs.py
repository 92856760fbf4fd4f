"""Test CoreDNS and Traefik against raftkv across a kill -9 of the leader. Missing programs are skipped."""

import argparse
import asyncio
import json
import shutil
import socket
import struct
import time
from collections.abc import Sequence
from contextlib import suppress

import aiohttp

from raftkv.launcher import HOST, reserve_ports
from tools.bench.common.etcd import encode_base64, etcd_call
from tools.bench.common.harness import (
    Cluster,
    RunError,
    echo,
    make_parser,
    report_verdict,
    run_main,
    running_cluster,
)
from tools.e2e.programs import Program, ProgramRunner
from tools.harness.waiting import until

DEADLINE_S = 120


async def kill_leader(cluster: Cluster) -> None:
    (await cluster.leader()).kill()
    await cluster.leader()


async def put(cluster: Cluster, key: str, value: str) -> None:
    body = {"key": encode_base64(key.encode()), "value": encode_base64(value.encode())}
    await etcd_call(cluster.session, (await cluster.leader()).url, "/v3/kv/put", body)


async def until_ok(session: aiohttp.ClientSession, program: Program, url: str) -> None:
    async def is_ok() -> bool:
        await asyncio.sleep(0.2)
        program.output()
        with suppress(aiohttp.ClientError):
            async with session.get(url) as response:
                return response.status == 200
        return False

    await until(is_ok, f"{url} responds with 200", DEADLINE_S)


def resolve_ipv4(port: int, name: str) -> str:
    """Return the name's only IPv4 address (the end of the DNS response), or "" if there is no response."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = struct.pack(">6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack(">BHH", 0, 1, 1)
    with socket.socket(type=socket.SOCK_DGRAM) as udp, suppress(OSError):
        udp.settimeout(1)
        udp.sendto(query, (HOST, port))
        return socket.inet_ntoa(udp.recv(512)[-4:])
    return ""


async def check_coredns(cluster: Cluster, programs: ProgramRunner) -> str:
    (port,) = reserve_ports(1)
    urls = " ".join(node.url for node in cluster.nodes)
    programs.write("Corefile", f"example.org:{port} {{\nbind {HOST}\netcd {{\nendpoint {urls}\n}}\n}}\n")
    programs.start("coredns", "coredns")

    async def publish(address: str) -> None:
        await put(cluster, "/skydns/org/example/www", json.dumps({"host": address}))
        await until(
            lambda: resolve_ipv4(port, "www.example.org") == address, f"CoreDNS answers with {address}"
        )

    await publish("192.0.2.1")
    await kill_leader(cluster)
    await publish("192.0.2.2")
    return "resolves a name, and sees its new address"


async def check_traefik(cluster: Cluster, programs: ProgramRunner) -> str:
    (port,) = reserve_ports(1)
    options = (
        f"--providers.etcd.endpoints={','.join(f'{node.host}:{node.port}' for node in cluster.nodes)} "
        f"--entrypoints.web.address={HOST}:{port} --ping.manualrouting --global.checknewversion=false"
    )
    await put(cluster, "traefik/http/routers/trial/service", "ping@internal")
    await put(cluster, "traefik/http/routers/trial/rule", "Path(`/before`)")
    server = programs.start("traefik", "traefik", *options.split())
    await until_ok(cluster.session, server, f"http://{HOST}:{port}/before")
    await kill_leader(cluster)
    await put(cluster, "traefik/http/routers/trial/rule", "Path(`/after`)")
    await until_ok(cluster.session, server, f"http://{HOST}:{port}/after")
    return "loads a route, and sees its change"


PROGRAM_CHECKS = {"coredns": check_coredns, "traefik": check_traefik}


async def run(options: argparse.Namespace) -> int:
    names = [options.only] if options.only else list(PROGRAM_CHECKS)
    if not any(map(shutil.which, names)):
        raise RunError(f"Nothing to try. Not on PATH: {', '.join(names)}")
    for name in names:
        if not shutil.which(name):
            echo(f"{name} is skipped: it isn't on PATH")
            continue
        async with running_cluster(options.directory) as cluster:
            with ProgramRunner(cluster.directory) as programs:
                started = time.monotonic()
                result = await PROGRAM_CHECKS[name](cluster, programs)
                echo(f"{name} {result} ({time.monotonic() - started:.0f} s)")
    return report_verdict("etcd-programs", [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e etcd-programs", "Test CoreDNS and Traefik against raftkv.")
    parser.add_argument("--only", choices=PROGRAM_CHECKS, help="test only this program")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
