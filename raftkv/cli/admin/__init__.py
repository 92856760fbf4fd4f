"""Commands that inspect and administer a cluster: status, members, shards, accounts and imports."""
