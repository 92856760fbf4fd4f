"""Tests for the warnings of ``raftkv import`` when the target is less secure than the source."""

from __future__ import annotations

import pytest

from raftkv.features.etcd.importing.security_check import SecuritySettings, find_security_downgrades

OPEN = SecuritySettings(requires_credentials=False, requires_certificates=False, uses_tls=False)


@pytest.mark.parametrize(
    ("etcd", "copy", "advice"),
    [
        (OPEN, OPEN, []),
        (SecuritySettings(False, False, True), OPEN, ["--tls-cert"]),
        (SecuritySettings(True, True, True), SecuritySettings(True, False, True), ["--client-cert-auth"]),
        (SecuritySettings(False, True, True), OPEN, ["--tls-cert", "--client-cert-auth"]),
        (SecuritySettings(False), OPEN, ["--client-cert-auth"]),  # snapshots
        (SecuritySettings(True), OPEN, []),
        (SecuritySettings(False), SecuritySettings(False, True, True), []),
    ],
)
def test_security_downgrade_warning_names_missing_tls_or_client_cert_option(
    etcd: SecuritySettings, copy: SecuritySettings, advice: list[str]
) -> None:
    assert [warning.split()[-1] for warning in find_security_downgrades(etcd, copy)] == advice
