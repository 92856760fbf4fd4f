"""Sharding support for the REST API: forwarding requests to other groups, and merging their responses."""
