"""etcd's errors. Clients recognize them by their exact text, and decide by code and text whether to retry."""

from __future__ import annotations

from enum import IntEnum

from raftkv import errors
from raftkv.errors import Outcome, RaftkvError


class Code(IntEnum):
    """The status codes of gRPC: https://grpc.io/docs/guides/status-codes/"""

    CANCELED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


_HTTP_STATUS_BY_CODE = {1: 408, 3: 400, 5: 404, 7: 403, 8: 429, 9: 400, 11: 400, 12: 501, 14: 503, 16: 401}


class Status(RaftkvError):
    """The error of a failed call, with its gRPC code and text."""

    code = "etcd"

    def __init__(self, number: Code, text: str, outcome: Outcome = Outcome.NOT_APPLIED) -> None:
        super().__init__(text.encode("utf-8", "backslashreplace").decode(), outcome=outcome)
        self.number = number
        self.status = _HTTP_STATUS_BY_CODE.get(number, 500)
        self.code = f"etcd_{number.name.lower()}"

    @property
    def code_name(self) -> str:
        """The name of the code, as Go prints it."""
        return self.number.name.title().replace("_", "")

    @property
    def as_reason(self) -> str:
        """The whole error, as Go prints it."""
        return f"rpc error: code = {self.code_name} desc = {self.detail}"


def invalid(text: str) -> Status:
    return Status(Code.INVALID_ARGUMENT, f"etcdserver: {text}")


def impossible(text: str) -> Status:
    return Status(Code.FAILED_PRECONDITION, f"etcdserver: {text}")


def too_large(size_bytes: int, max_bytes: int) -> Status:
    text = f"grpc: received message larger than max ({size_bytes} vs. {max_bytes})"
    return Status(Code.RESOURCE_EXHAUSTED, text)


NO_LEADER = "etcdserver: no leader"
"""NB: with this text, Go's client doesn't resume a watch."""
TRY_ANOTHER = "there is no connection available"
"""NB: with this text, Go's client repeats a write. So it is only for writes that certainly weren't
applied.
"""
STOPPED = "etcdserver: server stopped"

_TIMED_OUT = Code.UNAVAILABLE, "request timed out"
_NO_SPACE = Code.RESOURCE_EXHAUSTED, "mvcc: database space exceeded"
_TOO_MANY = Code.RESOURCE_EXHAUSTED, "too many requests"
_ETCD_ERRORS: dict[type[RaftkvError], tuple[Code, str]] = {
    errors.KeyNotFound: (Code.INVALID_ARGUMENT, "key not found"),
    errors.FutureRevision: (Code.OUT_OF_RANGE, "mvcc: required revision is a future revision"),
    errors.RevisionCompacted: (Code.OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    errors.NoSuchLease: (Code.NOT_FOUND, "requested lease not found"),
    errors.LeaseExists: (Code.FAILED_PRECONDITION, "lease already exists"),
    errors.PermissionDenied: (Code.PERMISSION_DENIED, "permission denied"),
    errors.Unauthenticated: (Code.UNAUTHENTICATED, "invalid auth token"),
    errors.ShuttingDown: (Code.UNAVAILABLE, "server stopped"),
    errors.NoQuorum: _TIMED_OUT,
    errors.TimedOut: _TIMED_OUT,
    errors.QuotaExceeded: _NO_SPACE,
    errors.DiskFull: _NO_SPACE,
    errors.TooManyRequests: _TOO_MANY,
    errors.UserLimit: _TOO_MANY,
}
_CODE_BY_HTTP_STATUS = {
    400: Code.INVALID_ARGUMENT,
    403: Code.PERMISSION_DENIED,
    413: Code.INVALID_ARGUMENT,
    429: Code.RESOURCE_EXHAUSTED,
    500: Code.UNKNOWN,
    503: Code.UNAVAILABLE,
}


def status_of(error: RaftkvError) -> Status:
    """Returns etcd's error for the same case, or an error with raftkv's own text if etcd has none."""
    if isinstance(error, Status):
        return error
    if known := _ETCD_ERRORS.get(type(error)):
        return Status(known[0], f"etcdserver: {known[1]}", error.outcome)
    number = None if isinstance(error, errors.CrossShard) else _CODE_BY_HTTP_STATUS.get(error.status)
    return Status(number or Code.FAILED_PRECONDITION, f"raftkv: {error.detail}", error.outcome)
