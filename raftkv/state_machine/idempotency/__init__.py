"""Deduplication of retried writes, by storing the results of recent writes under their idempotency keys."""
