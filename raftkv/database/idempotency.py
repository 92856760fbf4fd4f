"""Idempotency keys: a write that is repeated with the same one is applied only once (``kv/once.py``)."""

from __future__ import annotations

from hashlib import sha256

from raftkv.errors import BadRequest
from raftkv.kv.commands import encode_once

MAX_KEY_CHARS = 256
_FINGERPRINT_BYTES = 16


def applied_once(command: bytes, key: str, request: bytes | None) -> bytes:
    """``request``: what identifies a repetition, if not the command itself. Raises ``BadRequest``."""
    if not key or len(key) > MAX_KEY_CHARS or not (key.isascii() and key.isprintable()):
        raise BadRequest(
            f"Idempotency-Key must be 1 to {MAX_KEY_CHARS} printable ASCII characters, such as a UUID"
        )
    return encode_once(key, sha256(request or command).digest()[:_FINGERPRINT_BYTES], command)
