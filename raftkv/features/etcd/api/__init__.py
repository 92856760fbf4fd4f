"""The front end for etcd's v3 API, over JSON (``gateway``) and gRPC (``grpc``). See docs/guide/etcd.md.

Both transports convert a request into a ``calls.EtcdCall``. ``server.EtcdServer`` checks the call and
dispatches it to the method's handler. At startup, a node imports only ``extension``, which imports the other
modules on first use.
"""
