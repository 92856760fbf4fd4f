"""Error hints for the names that other databases give to consistency levels."""

from __future__ import annotations

CONSISTENCY_HINTS = {
    "strong": "For strong consistency, use 'linearizable' (the default).",
    "eventual": "For eventual consistency, use 'stale'.",
}
