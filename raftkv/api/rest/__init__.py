"""REST handlers for applications: keys, transactions, watches, leases and history."""
