"""Sharding across several groups of nodes: locating keys, and moving shards between groups.

A sharded store consists of several Raft clusters, called *groups*. The *home cluster* is the first group,
which held all data before the store was sharded. It maintains the shard table and the accounts, copies both
to the other groups, and moves the shards.
"""
