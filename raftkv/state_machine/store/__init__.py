"""In-memory data structures for keys, their history, watches and leases, independent of commands."""
