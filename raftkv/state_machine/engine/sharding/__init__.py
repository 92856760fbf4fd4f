"""The state machine's part of sharding: the table of owners, joining a store, and moving shards."""
