"""The routes that applications use: keys, transactions, watches, leases, locks and services."""
