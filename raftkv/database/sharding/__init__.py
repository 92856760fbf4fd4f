"""A store with several groups of nodes: where its keys are, and how shards move."""
