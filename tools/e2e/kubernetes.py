"""Run Kubernetes' API server on three nodes with client certificates and default limits.

It needs kubeadm and kube-apiserver on PATH: ``micromamba create -p DIR -c conda-forge kubernetes``.
"""

import argparse
import asyncio
import json
import random
import secrets
import shutil
import ssl
import time
from base64 import b64encode
from collections.abc import Sequence
from itertools import count
from typing import Any

import aiohttp

from raftkv.launcher import HOST, reserve_ports
from tools.bench.common.harness import (
    Cluster,
    RunError,
    StandaloneNode,
    echo,
    make_parser,
    make_temp_directory,
    report_verdict,
    run_main,
    running_nodes,
)
from tools.e2e.etcd_programs import DEADLINE_S, kill_leader, until_ok
from tools.e2e.programs import Program, ProgramRunner
from tools.harness.certificates import node_files, user_files
from tools.harness.waiting import until

NAMESPACE = "/api/v1/namespaces/default"
SECRETS = f"{NAMESPACE}/secrets"
SECRET_BYTES = 500_000
WRITERS = 4
CHANGES = 200  # before the leader is killed, and again afterwards
METADATA_ONLY_HEADERS = {"Accept": "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}


class ApiServer:
    def __init__(self, cluster: Cluster, programs: ProgramRunner) -> None:
        (port,) = reserve_ports(1)
        token = secrets.token_hex()
        ca, certificate, key = user_files()
        programs.write("tokens.csv", f"{token},admin,1,system:masters\n")
        programs.run("openssl", "genrsa", "-out", "accounts.key", "2048")
        self._programs = programs
        self._options = (
            f"--etcd-servers={','.join(node.url for node in cluster.nodes)} --secure-port={port} "
            f"--etcd-cafile={ca} --etcd-certfile={certificate} --etcd-keyfile={key} --cert-dir=certs "
            f"--bind-address={HOST} --advertise-address={HOST} --endpoint-reconciler-type=none "
            "--token-auth-file=tokens.csv --authorization-mode=RBAC --service-cluster-ip-range=10.0.0.0/24 "
            "--service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key "
            "--service-account-issuer=trial"
        )
        self.session = aiohttp.ClientSession(
            f"https://{HOST}:{port}",
            connector=aiohttp.TCPConnector(ssl=False),
            headers={"Authorization": f"Bearer {token}"},
        )

    async def start(self) -> Program:
        program = self._programs.start("kube-apiserver", "kube-apiserver", *self._options.split())
        # A list request with a selector is rejected until the cache has loaded all Secrets.
        for path in ("/readyz", NAMESPACE, f"{SECRETS}?resourceVersion=0&labelSelector=none"):
            await until_ok(self.session, program, path)
        return program

    async def list(self, **query: str) -> Any:
        async with self.session.get(SECRETS, params=query) as response:
            assert response.ok, await response.text()
            return await response.json()

    async def write_with_retry(self, method: str, path: str = "", body: object = None) -> None:
        """Send a write request, and retry it while its outcome is unknown, as controllers do."""
        attempts = count()

        async def is_done() -> bool:
            is_retry = next(attempts) > 0
            async with self.session.request(
                method, SECRETS + path, json=body, headers=METADATA_ONLY_HEADERS
            ) as response:
                text = await response.text()
            if response.status >= 500:
                return False
            assert response.ok or (is_retry and response.status in (404, 409)), text
            return True

        await until(is_done, f"{method} succeeds", DEADLINE_S)


def check_with_kubeadm(cluster: Cluster, programs: ProgramRunner) -> None:
    """Run kubeadm's preflight check for external etcd.

    The other preflight checks concern this machine, so all errors are downgraded to warnings.
    """
    files = dict(zip(("caFile", "certFile", "keyFile"), map(str, user_files()), strict=True))
    documents: list[dict[str, Any]] = [
        {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
            "nodeRegistration": {"name": "trial", "ignorePreflightErrors": ["all"]},
        },
        {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": programs.run("kubeadm", "version", "-o", "short").strip(),
            "etcd": {"external": {"endpoints": [node.url for node in cluster.nodes], **files}},
        },
    ]
    texts = [json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", **document}) for document in documents]
    programs.write("kubeadm.yaml", "\n---\n".join(texts))
    command = "kubeadm init phase preflight --config=kubeadm.yaml --dry-run --v=1"
    output = programs.run(*command.split(), KUBEADM_INIT_DRYRUN_DIR=str(programs.directory))
    assert "validating the external etcd version" in output, output
    assert "ExternalEtcd" not in output, output


def make_secret_data(name: str) -> dict[str, str]:
    return {"blob": b64encode(random.Random(name).randbytes(SECRET_BYTES)).decode()}


async def create_secrets(server: ApiServer, names: Sequence[str]) -> None:
    async def create(writer_names: Sequence[str]) -> None:
        for name in writer_names:
            await server.write_with_retry(
                "POST", body={"metadata": {"name": name}, "data": make_secret_data(name)}
            )

    await asyncio.gather(*(create(names[writer::WRITERS]) for writer in range(WRITERS)))


async def check_contents(server: ApiServer, names: Sequence[str]) -> None:
    listed_names = []
    cursor = ""
    while cursor is not None:
        page = await server.list(limit="50", **{"continue": cursor})
        for item in page["items"]:
            listed_names.append(name := item["metadata"]["name"])
            assert item["data"] == make_secret_data(name), f"The Secret {name} has other data"
        cursor = page["metadata"].get("continue")
    assert listed_names == names, f"{len(listed_names)} of {len(names)} Secrets are listed"


async def watch_across_failover(server: ApiServer, cluster: Cluster) -> int:
    """Check that a watch receives every change exactly once, in per-writer order. Return the event count."""
    changes_by_writer: list[list[tuple[str, str]]] = [[] for _ in range(WRITERS)]
    seen: list[tuple[str, str]] = []
    stop_writing = asyncio.Event()

    async def write(writer: int) -> None:
        while not stop_writing.is_set():
            name = f"w{writer}-{len(changes_by_writer[writer])}"
            await server.write_with_retry("POST", body={"metadata": {"name": name}})
            await server.write_with_retry("DELETE", f"/{name}")
            changes_by_writer[writer] += ("ADDED", name), ("DELETED", name)

    async def wait_for_changes() -> None:
        targets = [len(changes) + CHANGES // WRITERS for changes in changes_by_writer]
        await until(
            lambda: all(map(int.__le__, targets, map(len, changes_by_writer), strict=True)),
            "all writers continue",
            DEADLINE_S,
        )

    async def fail_over() -> None:
        await wait_for_changes()
        await kill_leader(cluster)
        await wait_for_changes()
        stop_writing.set()

    async def run_workload() -> None:
        await asyncio.gather(fail_over(), *map(write, range(WRITERS)))
        await server.write_with_retry("POST", body={"metadata": {"name": "last"}})

    async def read(watch: aiohttp.ClientResponse) -> None:
        while seen[-1:] != [("ADDED", "last")]:
            line = await watch.content.readline()
            assert line, f"The watch has ended after {len(seen)} events"
            event = json.loads(line)
            assert event["type"] != "ERROR", event
            seen.append((event["type"], event["object"]["metadata"]["name"]))

    version = (await server.list(limit="1"))["metadata"]["resourceVersion"]
    async with server.session.get(f"{SECRETS}?watch=1&resourceVersion={version}") as watch:
        await asyncio.gather(run_workload(), read(watch))
    for writer, expected in enumerate(changes_by_writer):
        received = [event for event in seen if event[1].startswith(f"w{writer}-")]
        assert received == expected, f"The watch got {received} instead of {expected}"
    return len(seen)


def plan_cluster(options: argparse.Namespace) -> Cluster:
    directory = make_temp_directory(options.directory)
    tls_files = node_files()
    nodes = StandaloneNode.plan_cluster(directory, 3, options=["--client-cert-auth"])
    for node in nodes:
        node.tls = tls_files.certificate, tls_files.key, tls_files.ca
    context = ssl.create_default_context(cafile=tls_files.ca)
    context.load_cert_chain(user_files().certificate, user_files().key)
    return Cluster([*nodes], aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context)), directory)


async def run(options: argparse.Namespace) -> int:
    if missing := [name for name in ("kubeadm", "kube-apiserver", "openssl") if not shutil.which(name)]:
        raise RunError(f"Not on PATH: {', '.join(missing)}. Install conda-forge's kubernetes and openssl.")
    names = [f"s{number:06}" for number in range(options.megabytes * 1_000_000 // SECRET_BYTES)]
    started_s = time.monotonic()

    async def report(text: str) -> None:
        term = (await cluster.require_status(await cluster.leader()))["term"]
        echo(f"{time.monotonic() - started_s:4.0f} s, term {term}: {text}")

    async with running_nodes(plan_cluster(options)) as cluster:
        with ProgramRunner(cluster.directory) as programs:
            check_with_kubeadm(cluster, programs)
            await report("kubeadm accepts the cluster as its external etcd")
            server = ApiServer(cluster, programs)
            async with server.session:
                program = await server.start()
                await report("the API server is ready")
                await create_secrets(server, names)
                await report(f"it has stored {options.megabytes} MB in {len(names)} Secrets")
                program.kill()
                await server.start()
                await report("it was killed, and is ready again")
                await check_contents(server, names)
                await report("it lists all Secrets with their data")
                changes = await watch_across_failover(server, cluster)
                await report(f"a watch got all {changes} changes while raftkv's leader was killed")
        return report_verdict(
            "kubernetes", [line for node in cluster.nodes for line in node.unexpected_output()]
        )


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e kubernetes", "Run kubeadm's check and Kubernetes' API server with raftkv.")
    parser.add_argument("--megabytes", type=int, default=1000, help="total size of all objects")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
