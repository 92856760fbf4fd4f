"""What the state machine does only for etcd's API (docs/guide/etcd.md). The keys, leases and revisions are
the same as for every other client.
"""
