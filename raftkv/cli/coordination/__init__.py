"""CLI commands for leases, locks, elections, queues, schedules, services and partitions."""
