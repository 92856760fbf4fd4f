"""Copies the data of an etcd cluster, or of its snapshot file, into a new raftkv cluster."""
