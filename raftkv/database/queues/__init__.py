"""Job queues, built from ordinary keys, transactions and leases (decision 131)."""
