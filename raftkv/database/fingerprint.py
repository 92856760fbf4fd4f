"""Request fingerprints, which distinguish a retry from a different request with the same idempotency key.

See ``state_machine/idempotency/``.
"""

from hashlib import sha256

from raftkv.state_machine.idempotency.stored_result import FINGERPRINT_BYTES


def compute_request_fingerprint(request: bytes) -> bytes:
    """Return the fingerprint of an encoded command, or of other bytes that are identical in every retry."""
    return sha256(request).digest()[:FINGERPRINT_BYTES]
