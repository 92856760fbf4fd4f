"""Exceptions that abort an import from etcd. Failures of the raftkv cluster raise ``RaftkvError`` instead."""


class ImportFailed(Exception):
    """An import can't continue. The message explains what is wrong with etcd or its data, and what to do."""


class EtcdSourceError(ImportFailed):
    """A request to etcd failed. ``grpc_code`` is 0 if there is no gRPC status, as after a timeout."""

    def __init__(self, message: str, grpc_code: int = 0) -> None:
        super().__init__(message)
        self.grpc_code = grpc_code


class ResponseTooLarge(ImportFailed):
    """etcd's response exceeds the size that the caller has allowed, so it wasn't read."""
