"""Why an import can't continue. Errors of the raftkv cluster are ``RaftkvError`` instead."""

from __future__ import annotations


class ImportFailed(Exception):
    """The message says what is wrong with etcd or its data, and what to do."""


class ReservedKey(ImportFailed):
    """etcd has a ``key`` that raftkv can't store."""

    def __init__(self, key: bytes) -> None:
        super().__init__("raftkv reserves keys that begin with a NUL byte")
        self.key = key


class SourceError(ImportFailed):
    """etcd has rejected a request with this gRPC ``code``; 0: it hasn't responded."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code
