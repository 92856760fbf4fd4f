"""State machine support for the etcd-compatible API (docs/guide/etcd.md).

etcd clients share the same keys, leases and revisions with all other clients.
"""
