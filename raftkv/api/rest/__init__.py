"""REST handlers for applications: keys, transactions, watches, leases, locks and services."""
