"""``Database.etcd``: the operations specific to etcd's API, independent of its wire messages."""
