"""``raftkv import`` says when the copy is less protected than its source."""

from __future__ import annotations

import pytest

from raftkv.etcd.importing.protection import Protection, lost_protection

OPEN = Protection(requires_credentials=False, requires_certificates=False, encrypts=False)


@pytest.mark.parametrize(
    ("etcd", "copy", "advice"),
    [
        (OPEN, OPEN, []),
        (Protection(False, False, True), OPEN, ["--tls-cert"]),
        (Protection(True, True, True), Protection(True, False, True), ["--client-cert-auth"]),
        (Protection(False, True, True), OPEN, ["--tls-cert", "--client-cert-auth"]),
        (Protection(False), OPEN, ["--client-cert-auth"]),  # snapshots
        (Protection(True), OPEN, []),
        (Protection(False), Protection(False, True, True), []),
    ],
)
def test_what_is_lost(etcd: Protection, copy: Protection, advice: list[str]) -> None:
    assert [each.split()[-1] for each in lost_protection(etcd, copy)] == advice
