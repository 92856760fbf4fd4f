"""etcd's methods by their short names, such as "Put". This module doesn't need grpcio."""

import raftkv.features.etcd.api.server  # noqa: F401 - declares the methods
from raftkv.features.etcd.api.calls import GRPC_METHODS

METHODS = {
    path.decode().rpartition("/")[2]: method for path, method in GRPC_METHODS.items() if not method.is_probe
}
