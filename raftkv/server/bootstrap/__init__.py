"""Node startup: loading the data directory, and bootstrapping, restoring or joining a cluster."""
