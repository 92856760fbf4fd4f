"""Clusters with TLS and access control."""

import secrets
import ssl
from collections.abc import Sequence
from pathlib import Path

import aiohttp

from raftkv.cli.admin.certificates import CertificateAuthority
from tools.harness.cluster import HarnessNode, ProcessCluster


def secure_nodes(nodes: Sequence[HarnessNode], directory: Path) -> aiohttp.ClientSession:
    """Give ``nodes`` a certificate and a root token before they start, and return a session of root."""
    token = secrets.token_hex()
    (directory / "token").write_text(token)
    for node in nodes:
        node.options += (f"--root-token-file={directory / 'token'}",)
    session = enable_tls(nodes, directory)
    session.headers["Authorization"] = f"Bearer {token}"
    return session


def enable_tls(nodes: Sequence[HarnessNode], directory: Path) -> aiohttp.ClientSession:
    """Give ``nodes`` a certificate before they start, and return a session that trusts it."""
    files = CertificateAuthority(directory / "tls").issue_node_cert(["localhost"])
    for node in nodes:
        node.tls = files.certificate, files.key, files.ca
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=files.ca))
    )


async def create_user_token(cluster: ProcessCluster) -> str:
    """Create a user who may only read and write the benchmarks' keys, and return a token for that user."""
    node = cluster.nodes[0]
    role = {"permissions": [{"actions": ["read", "write"], "prefix": "key"}]}
    await cluster.request("PUT", node, "/v1/roles/bench", json=role)
    await cluster.request("PUT", node, "/v1/users/bench", json={"roles": ["bench"]})
    return str((await cluster.request("POST", node, "/v1/tokens", json={"user": "bench"})).body["token"])
