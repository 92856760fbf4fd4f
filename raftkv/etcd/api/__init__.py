"""etcd's v3 API, as JSON (``gateway``) and as gRPC (``grpc``). See docs/guide/etcd.md.

Both turn a request into a ``calls.EtcdCall``. ``server.EtcdServer`` checks it, and runs the handler of its
method. A node imports this package when the first such request arrives.
"""
