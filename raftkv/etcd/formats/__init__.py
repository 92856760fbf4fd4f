"""etcd's formats: its messages as protobuf and JSON, and its snapshot files. Knows nothing of a node."""
