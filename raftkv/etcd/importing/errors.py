"""Exceptions that abort an import from etcd. Failures of the raftkv cluster raise ``RaftkvError`` instead."""

from __future__ import annotations


class ImportFailed(Exception):
    """An import can't continue. The message explains what is wrong with etcd or its data, and what to do."""


class EtcdSourceError(ImportFailed):
    """A request to etcd failed. ``code`` is the gRPC status code, or 0 if etcd didn't respond."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code
