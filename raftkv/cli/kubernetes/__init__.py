"""``raftkv kubernetes``: the hooks that the Helm chart runs before and after it changes a cluster."""
