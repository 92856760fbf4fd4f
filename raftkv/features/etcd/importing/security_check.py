"""Detects security downgrades in ``raftkv import``: protections that etcd has and the target lacks."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from raftkv.client.sync.client import Client, open_import_api
from raftkv.features.etcd.importing.errors import ImportFailed

# Nodes that don't respond within this time are ignored.
_STATUS_TIMEOUT_S = 5.0


class SecuritySettings(NamedTuple):
    """The security features that a cluster uses. None means unknown, for example with a snapshot file."""

    requires_credentials: bool
    requires_certificates: bool | None = None
    uses_tls: bool | None = None


def probe_security_settings(client: Client) -> SecuritySettings:
    """Return the cluster's security settings. Raises ``RaftkvError``.

    Certificates count as required if all responding nodes require them, and TLS as used if all of the
    client's endpoints use it.
    """
    requires_credentials = open_import_api(client).requires_credentials()
    with ThreadPoolExecutor() as threads:
        probes = threads.map(partial(client.nodes.status, timeout=_STATUS_TIMEOUT_S), client.nodes.urls())
        reports = [probe.report for probe in probes if probe.report is not None]
    return SecuritySettings(
        requires_credentials=requires_credentials,
        requires_certificates=bool(reports) and all(report.get("client_cert_auth") for report in reports),
        uses_tls=all(url.startswith("https:") for url in client.endpoints),
    )


def reject_open_target(etcd: SecuritySettings, target: SecuritySettings) -> None:
    """Raise ``ImportFailed`` if ``target`` would serve the keys to clients that etcd rejects."""
    if target.requires_credentials:
        return
    # Client certificates don't replace credentials: etcd's users may each read only some keys.
    if etcd.requires_credentials:
        raise ImportFailed(
            "nothing was imported: etcd requires credentials, but raftkv doesn't, so it would expose the "
            "keys. Start its nodes with --root-token-file, and run the import with --token-file"
        )
    if etcd.requires_certificates and not target.requires_certificates:
        raise ImportFailed(
            "nothing was imported: etcd requires client certificates, but raftkv serves everyone, so it "
            "would expose the keys. Start all its nodes with --client-cert-auth, or with --root-token-file"
        )


def find_security_downgrades(etcd: SecuritySettings, target: SecuritySettings) -> list[str]:
    """Return a warning, with advice, for each protection that ``target`` will lack after the import."""
    warnings = []
    if etcd.uses_tls and not target.uses_tls:
        warnings.append("etcd encrypts its connections, but raftkv doesn't. Start its nodes with --tls-cert")
    if etcd.requires_certificates and not target.requires_certificates:
        warnings.append(
            "etcd requires client certificates, but raftkv serves clients without one. Start all its nodes "
            "with --client-cert-auth"
        )
    is_unprotected = not (target.requires_credentials or target.requires_certificates)
    if etcd.requires_certificates is None and is_unprotected:
        warnings.append(
            "raftkv serves every client that can connect. If etcd required client certificates, which a "
            "snapshot doesn't say, start all nodes with --client-cert-auth"
        )
    return warnings
