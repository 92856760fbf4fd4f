"""How a node starts: from its data directory, by creating a cluster, or by joining one."""
