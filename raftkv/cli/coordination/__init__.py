"""Commands for leases, locks, elections, services and partitions."""
