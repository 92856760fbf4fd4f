"""The routes that operators use: members, metrics, backups, accounts and shards."""
