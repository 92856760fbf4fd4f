"""Commands that show and change a running cluster: members, shards and accounts."""
