"""State machine support for sharding: the shard owner table, group membership, and shard moves."""
