"""The operations that only etcd's API has: ``Database.etcd``. Knows nothing of etcd's messages."""
