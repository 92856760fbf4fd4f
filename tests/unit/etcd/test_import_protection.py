"""``raftkv import`` says when the copy is less protected than its source."""

from __future__ import annotations

import pytest

from raftkv.etcd.importing.security_check import SecuritySettings, find_security_downgrades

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
def test_what_is_lost(etcd: SecuritySettings, copy: SecuritySettings, advice: list[str]) -> None:
    assert [each.split()[-1] for each in find_security_downgrades(etcd, copy)] == advice
