"""Tells a retry from another request with the same idempotency key. See ``state_machine/idempotency/``."""

from __future__ import annotations

from hashlib import sha256

from raftkv.state_machine.idempotency.stored_result import FINGERPRINT_BYTES


def compute_fingerprint(request: bytes) -> bytes:
    """Returns the fingerprint of an encoded command, or of any other bytes that are equal in each retry."""
    return sha256(request).digest()[:FINGERPRINT_BYTES]
