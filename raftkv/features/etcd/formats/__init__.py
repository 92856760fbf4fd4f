"""etcd's data formats: protobuf and JSON messages, and snapshot files. Independent of the server code."""
