"""How a node joins a cluster, and the guards that may block a member's promotion or removal."""
