"""Tells where the copy that ``raftkv import`` makes is less protected than etcd."""

from __future__ import annotations

from typing import NamedTuple

from raftkv.cli.admin.polling import advertised, look_at_all
from raftkv.cli.cluster import Cluster
from raftkv.client.requests import Request

_STATUS_S = 5.0  # a node that doesn't respond sooner is left out


class Protection(NamedTuple):
    """None: it isn't known, as of a snapshot."""

    requires_credentials: bool
    requires_certificates: bool | None = None
    encrypts: bool | None = None


def protection_of(cluster: Cluster) -> Protection:
    """That of its least protected node. Raises ``RaftkvError``."""
    auth = cluster.call(Request("POST", "/v3/auth/status", body=b"{}", timed=False))
    endpoints = advertised(cluster.endpoints, cluster.timeout_s)
    reports = [look.report for look in look_at_all(endpoints, _STATUS_S) if look.report is not None]
    return Protection(
        requires_credentials=bool(auth.get("enabled")),
        requires_certificates=bool(reports) and all(each.get("client_cert_auth") for each in reports),
        encrypts=all(each.startswith("https:") for each in cluster.endpoints),
    )


def lost_protection(etcd: Protection, copy: Protection) -> list[str]:
    """What the copy lacks, also after the import. Each is a warning with advice."""
    lost = []
    if etcd.encrypts and not copy.encrypts:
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
