"""Idempotency keys for the further writes of a request, because one key covers only one write.

A duplicate request must derive the same keys, also on a node of another release. So never change a formula.
"""

from hashlib import sha256

from raftkv.protocol.numbered_keys import format_sequenced_key, parse_sequenced_key


def derive_key(idempotency_key: str, label: str) -> str:
    """Derive a key of the same kind, numbered or plain. ``label`` distinguishes a request's writes."""
    sequenced = parse_sequenced_key(idempotency_key)
    if sequenced is None:
        return _derive_plain_key(idempotency_key, label)

    # Derive another client id but keep the numbers, so that the client's next such write frees the result.
    client_id = _derive_plain_key(sequenced.client, label)[: len(sequenced.client)]
    return format_sequenced_key(client_id, sequenced.seq, sequenced.low_watermark)


def _derive_plain_key(idempotency_key: str, label: str) -> str:
    """Derive a key that is stored for an hour, in the table of user-supplied keys."""
    return sha256(f"{label} {idempotency_key}".encode()).hexdigest()
