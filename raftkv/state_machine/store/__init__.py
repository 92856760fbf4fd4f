"""Keys, their history, watches and leases, in memory. This package knows no commands."""
