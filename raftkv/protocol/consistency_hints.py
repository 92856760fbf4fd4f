"""Error hints for the names that other databases give to consistency levels."""

CONSISTENCY_HINTS = {
    "strong": "For strong consistency, use 'linearizable' (the default).",
    "eventual": "For eventual consistency, use 'stale'.",
}
