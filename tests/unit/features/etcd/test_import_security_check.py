"""Tests for the refusals and warnings of ``raftkv import`` when the target is less secure than the source."""

import pytest

from raftkv.features.etcd.importing.errors import ImportFailed
from raftkv.features.etcd.importing.security_check import (
    SecuritySettings,
    find_security_downgrades,
    reject_open_target,
)

OPEN = SecuritySettings(requires_credentials=False, requires_certificates=False, uses_tls=False)


@pytest.mark.parametrize(
    ("etcd", "copy", "advice"),
    [
        (OPEN, OPEN, []),
        (SecuritySettings(False, False, True), OPEN, ["--tls-cert"]),
        (SecuritySettings(True, True, True), SecuritySettings(True, False, True), ["--client-cert-auth"]),
        (
            SecuritySettings(False, True, True),
            SecuritySettings(True, False, False),
            ["--tls-cert", "--client-cert-auth"],
        ),
        (SecuritySettings(False), OPEN, ["--client-cert-auth"]),  # snapshots
        (SecuritySettings(True), SecuritySettings(True, False, False), []),
        (SecuritySettings(False, True, True), SecuritySettings(False, True, True), []),
        (SecuritySettings(False), SecuritySettings(False, True, True), []),
    ],
)
def test_security_downgrade_warning_names_missing_tls_or_client_cert_option(
    etcd: SecuritySettings, copy: SecuritySettings, advice: list[str]
) -> None:
    reject_open_target(etcd, copy)
    assert [warning.split()[-1] for warning in find_security_downgrades(etcd, copy)] == advice


@pytest.mark.parametrize(
    ("etcd", "copy", "advice"),
    [
        (SecuritySettings(True), OPEN, "--root-token-file"),
        (SecuritySettings(True, True, True), SecuritySettings(False, True, True), "--root-token-file"),
        (SecuritySettings(False, True, True), SecuritySettings(False, False, True), "--client-cert-auth"),
    ],
)
def test_target_that_would_expose_keys_is_refused(
    etcd: SecuritySettings, copy: SecuritySettings, advice: str
) -> None:
    with pytest.raises(ImportFailed, match=f"nothing was imported.*{advice}"):
        reject_open_target(etcd, copy)
