"""Tells where the copy that ``raftkv import`` makes is less protected than etcd."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from raftkv.client.sync.client import Client

# A node that doesn't respond within this time is left out.
_STATUS_TIMEOUT_S = 5.0


class SecuritySettings(NamedTuple):
    """How a cluster is protected. None means unknown, as for a snapshot file."""

    requires_credentials: bool
    requires_certificates: bool | None = None
    uses_tls: bool | None = None


def probe_security_settings(client: Client) -> SecuritySettings:
    """Returns the protection of the cluster's least protected node. Raises ``RaftkvError``."""
    requires_credentials = client.imports.requires_credentials()
    with ThreadPoolExecutor() as threads:
        probes = threads.map(partial(client.nodes.status, timeout=_STATUS_TIMEOUT_S), client.nodes.urls())
        reports = [probe.report for probe in probes if probe.report is not None]
    return SecuritySettings(
        requires_credentials=requires_credentials,
        requires_certificates=bool(reports) and all(each.get("client_cert_auth") for each in reports),
        uses_tls=all(each.startswith("https:") for each in client.endpoints),
    )


def find_security_downgrades(etcd: SecuritySettings, copy: SecuritySettings) -> list[str]:
    """Returns a warning with advice for each protection that the copy lacks, even after the import."""
    lost = []
    if etcd.uses_tls and not copy.uses_tls:
        lost.append("etcd encrypts its connections, but raftkv doesn't. Start its nodes with --tls-cert")
    if etcd.requires_certificates and not copy.requires_certificates:
        lost.append(
            "etcd requires client certificates, but raftkv serves clients without one. Start all its nodes "
            "with --client-cert-auth"
        )
    is_open = not (etcd.requires_credentials or copy.requires_credentials or copy.requires_certificates)
    if etcd.requires_certificates is None and is_open:
        lost.append(
            "raftkv serves every client that can connect. If etcd required client certificates, which a "
            "snapshot doesn't say, start all nodes with --client-cert-auth"
        )
    return lost
