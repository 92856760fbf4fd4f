"""Predicting which certificates OpenSSL uses to verify a node, now and as they expire.

Python exposes the verified chain of a handshake, but not for a future time. So this module repeats how
OpenSSL looks for each issuer, with the flags of ``base/tls_contexts.py``:

- A *trusted* CA, from ``--tls-ca``, comes first, and ends the chain. If all such CAs have expired,
  verification fails, even if the certificate's own file has a renewed one.
- Otherwise, it takes the first unexpired issuer in the certificate's file. It doesn't try another if that one
  leads to no trusted CA.

Issuers are matched by name, so that nodes don't depend on a certificate parser.

A renewed CA that isn't valid yet only counts from the next reload. If ``--tls-cert`` has two copies of an
intermediate, from roots with one name but different keys, the later expiry may be shown wrongly.
"""

import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from raftkv.base.certificate_names import Certificate, get_common_name


class CertificateValidity(NamedTuple):
    """A certificate's names, its validity period in Unix time, and the file that contains it."""

    common_name: str
    subject: object
    issuer: object
    valid_from_s: float
    expires_at_s: float
    file: Path


Chain = tuple[CertificateValidity, ...]
"""A node's certificate, followed by its issuers up to the first trusted one."""


def parse_validity(certificate: Certificate, file: Path) -> CertificateValidity:
    return CertificateValidity(
        get_common_name(certificate),
        certificate["subject"],
        certificate["issuer"],
        ssl.cert_time_to_seconds(certificate["notBefore"]),
        ssl.cert_time_to_seconds(certificate["notAfter"]),
        file,
    )


def predict_chains(
    leaf: CertificateValidity,
    presented: Sequence[CertificateValidity],
    trusted: Sequence[CertificateValidity],
) -> list[Chain]:
    """Return the chain that verifies ``leaf`` now, then each one that takes over when the previous expires.

    ``presented`` has the CAs in the certificate's file, in their order. Issuers are matched by name, so the
    caller must omit namesakes with another key, and CAs that aren't valid now.
    """
    # A self-signed certificate can be trusted without being a CA.
    chains = [_build_chain(leaf, presented, trusted, after_s=0) or (leaf,)]
    while chain := _build_chain(leaf, presented, trusted, after_s=get_expiry_s(chains[-1])):
        chains.append(chain)
    return chains


def get_expiry_s(certificates: Sequence[CertificateValidity]) -> float:
    """Return the Unix time at which the first of ``certificates`` expires."""
    return min(certificate.expires_at_s for certificate in certificates)


def _build_chain(
    leaf: CertificateValidity,
    presented: Sequence[CertificateValidity],
    trusted: Sequence[CertificateValidity],
    after_s: float,
) -> Chain | None:
    """Return the chain that verifies ``leaf`` just after the Unix time ``after_s``, or None."""
    chain = [leaf]
    while chain[-1] not in trusted:
        name = chain[-1].issuer
        issuers = [ca for ca in trusted if ca.subject == name]
        if not issuers:
            issuers = [ca for ca in presented if ca.subject == name and ca not in chain]
        unexpired = [ca for ca in issuers if ca.expires_at_s > after_s]
        if not unexpired:
            return None
        chain.append(unexpired[0])
    return tuple(chain) if leaf.expires_at_s > after_s else None
