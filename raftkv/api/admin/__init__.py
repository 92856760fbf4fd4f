"""REST routes for operators: members, metrics, backups, accounts and shards."""
