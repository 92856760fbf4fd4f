"""The check that the upgraded shop stores no lasting idempotency keys.

The shop supplies no keys, and the metrics omit those that clients generate. Expired keys are only evicted by
a write with a lasting key. So any change of the table, even a decrease, reveals such a write.
"""

from collections.abc import Mapping
from typing import NamedTuple

from tools.harness.metrics import sum_metric

_METRICS = "raftkv_idempotency_keys", "raftkv_idempotency_key_bytes"


class KeyUsage(NamedTuple):
    """The size of a node's table of idempotency keys."""

    keys: int
    size_bytes: int

    @classmethod
    def from_metrics(cls, page: str) -> KeyUsage:
        for name in _METRICS:
            assert f"\n{name} " in page, f"a node doesn't report {name}"
        return cls(*(int(sum_metric(page, name)) for name in _METRICS))


def check_no_new_keys(at_upgrade: Mapping[str, KeyUsage], now: Mapping[str, KeyUsage]) -> None:
    """Raise ``AssertionError`` if a node's table has changed. Both arguments are keyed by node name."""
    for node, usage in now.items():
        assert usage == at_upgrade[node], (
            f"{node} has stored idempotency keys since the upgrade: from {at_upgrade[node]} to {usage}"
        )
