"""Why an import can't continue. Errors of the raftkv cluster are ``RaftkvError`` instead."""

from __future__ import annotations


class ImportFailed(Exception):
    """The message says what is wrong with etcd or its data, and what to do."""


class EtcdSourceError(ImportFailed):
    """etcd has rejected a request with this gRPC ``code``, or hasn't responded if the code is 0."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code
