"""Distinguishes node certificates from user certificates, which may be signed by the same CA.

Only a node certificate has ``NODE_URI`` among its subject alternative names. In a user certificate, the
common name is the user name.

An extended key usage can't tell them apart, because programs need both usages, and Python's ``ssl`` doesn't
show it. A user may be able to choose a common name, whereas CAs only sign alternative names that they have
checked.
"""

from collections.abc import Mapping
from typing import Any

NODE_URI = "urn:raftkv:node"

Certificate = Mapping[str, Any]
"""A verified certificate, as ``ssl.SSLSocket.getpeercert`` and ``get_extra_info("peercert")`` return it."""


def is_node_certificate(certificate: Certificate | None) -> bool:
    return certificate is not None and ("URI", NODE_URI) in certificate.get("subjectAltName", ())


def get_common_name(certificate: Certificate | None) -> str:
    """Return the subject's last common name, or "" if there is none."""
    attributes = [attribute for group in (certificate or {}).get("subject", ()) for attribute in group]
    return next((str(value) for name, value in reversed(attributes) if name == "commonName"), "")
