"""Tests that ``raftkv serve`` verifies with the system's CAs, which it hides from aiohttp's import."""

import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftkv import AsyncClient, RaftkvError
from raftkv.launcher import reserve_ports
from tools.harness.certificates import ca, node_files
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster


@pytest.fixture(params=[True, False], ids=["trusted", "untrusted"])
def is_trusted(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Whether the system's CAs include that of ``start_tls_node``."""
    files = node_files() if request.param else ca("another").issue_node_cert(["127.0.0.1"])
    monkeypatch.setenv("SSL_CERT_FILE", str(files.ca))
    # A forked node would have imported aiohttp already.
    monkeypatch.setattr(HarnessNode, "is_forked", False)
    return bool(request.param)


async def start_tls_node(cluster: ProcessCluster) -> HarnessNode:
    node = HarnessNode("tls", *reserve_ports(2), cluster.directory / "tls")
    node.cluster = f"tls={node.peer_address}"
    files = node_files()
    node.tls = (files.certificate, files.key, files.ca)
    cluster.nodes.append(node)
    node.start()
    await cluster.until_logged(node, "Connected to the cluster")
    return node


@pytest.mark.parametrize("is_redirected", [False, True])
async def test_join(tmp_path: Path, is_trusted: bool, is_redirected: bool) -> None:
    async def redirect(request: web.BaseRequest) -> web.Response:
        return web.Response(status=307, headers={"Location": member.url + request.path})

    async with launch_cluster(tmp_path, 1, start=False) as cluster, RawTestServer(redirect) as proxy:
        (node,) = cluster.nodes
        member = await start_tls_node(cluster)
        node.join = f"http://127.0.0.1:{proxy.port}" if is_redirected else member.url
        node.start()
        if is_trusted:
            await cluster.until_logged(node, "Found the cluster to join")
        else:
            failures = await cluster.until_logged(node, "Can't reach the cluster to join")
            assert "certificate is rejected" in failures[0]["reason"]


async def test_other_group(tmp_path: Path, is_trusted: bool) -> None:
    async with launch_cluster(tmp_path, 1) as cluster, AsyncClient(cluster.nodes[0].url) as client:
        group = await start_tls_node(cluster)
        with nullcontext() if is_trusted else pytest.raises(RaftkvError, match="certificate is rejected"):
            await client.shards.add_group("g2", [group.url])


def test_library_import_changes_no_global_state() -> None:
    program = """
import gc, os, ssl
def state(): return dict(os.environ), gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()
ca_files = []
ssl.SSLContext.set_default_verify_paths = lambda context: ca_files.append(os.environ.get("SSL_CERT_FILE"))
before = state()
import raftkv.cli.node.serve, raftkv.server.process
raftkv.Node, raftkv.AsyncClient
assert state() == before
assert set(ca_files) == {os.environ.get("SSL_CERT_FILE")}, ca_files
"""
    subprocess.run([sys.executable, "-c", program], check=True)
