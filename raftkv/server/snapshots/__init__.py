"""A node's snapshots: it takes its own, sends them to followers, and receives the leader's."""
