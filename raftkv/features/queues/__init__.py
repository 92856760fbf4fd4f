"""Job queues, built from ordinary keys, transactions and leases (docs/decisions/queues.md)."""
