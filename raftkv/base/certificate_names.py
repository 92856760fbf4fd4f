"""Tells nodes from users: the certificates of both may be signed by the same CA.

A node's certificate names ``NODE_URI`` in its subject alternative names. Users' certificates don't, and a
user is the certificate's common name. See docs/decisions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

NODE_URI = "urn:raftkv:node"

Certificate = Mapping[str, Any]
"""A verified certificate, as ``ssl.SSLSocket.getpeercert`` and ``get_extra_info("peercert")`` return it."""


def is_node_certificate(certificate: Certificate | None) -> bool:
    return certificate is not None and ("URI", NODE_URI) in certificate.get("subjectAltName", ())


def get_common_name(certificate: Certificate | None) -> str:
    """Returns the last common name of the subject, or "" if there is none."""
    parts = [part for group in (certificate or {}).get("subject", ()) for part in group]
    return next((str(value) for name, value in reversed(parts) if name == "commonName"), "")
