"""etcd's errors. Clients recognize them by their exact text, and decide by code and text whether to retry."""

from __future__ import annotations

from enum import IntEnum

from raftkv import errors
from raftkv.errors import Outcome, RaftkvError


class StatusCode(IntEnum):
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


class GrpcError(RaftkvError):
    """The error of a failed call, with its gRPC code and text."""

    code = "etcd"

    def __init__(self, number: StatusCode, text: str, outcome: Outcome = Outcome.NOT_APPLIED) -> None:
        super().__init__(text.encode("utf-8", "backslashreplace").decode(), outcome=outcome)
        self.grpc_code = number
        self.status = _HTTP_STATUS_BY_CODE.get(number, 500)
        self.code = f"etcd_{number.name.lower()}"

    @property
    def code_name(self) -> str:
        """The name of the code, as Go prints it."""
        return self.grpc_code.name.title().replace("_", "")

    @property
    def go_error_text(self) -> str:
        """The whole error, as Go prints it."""
        return f"rpc error: code = {self.code_name} desc = {self.detail}"


def invalid_argument_error(text: str) -> GrpcError:
    return GrpcError(StatusCode.INVALID_ARGUMENT, f"etcdserver: {text}")


def failed_precondition_error(text: str) -> GrpcError:
    return GrpcError(StatusCode.FAILED_PRECONDITION, f"etcdserver: {text}")


def message_too_large_error(size_bytes: int, max_bytes: int) -> GrpcError:
    text = f"grpc: received message larger than max ({size_bytes} vs. {max_bytes})"
    return GrpcError(StatusCode.RESOURCE_EXHAUSTED, text)


NO_LEADER = "etcdserver: no leader"
"""NB: with this text, Go's client doesn't resume a watch."""
NO_CONNECTION_AVAILABLE = "there is no connection available"
"""NB: with this text, Go's client repeats a write. So it is only for writes that certainly weren't
applied.
"""
SERVER_STOPPED = "etcdserver: server stopped"

_TIMED_OUT = StatusCode.UNAVAILABLE, "request timed out"
_NO_SPACE = StatusCode.RESOURCE_EXHAUSTED, "mvcc: database space exceeded"
_TOO_MANY_REQUESTS = StatusCode.RESOURCE_EXHAUSTED, "too many requests"
_ETCD_ERRORS: dict[type[RaftkvError], tuple[StatusCode, str]] = {
    errors.KeyNotFound: (StatusCode.INVALID_ARGUMENT, "key not found"),
    errors.FutureRevision: (StatusCode.OUT_OF_RANGE, "mvcc: required revision is a future revision"),
    errors.RevisionCompacted: (StatusCode.OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    errors.NoSuchLease: (StatusCode.NOT_FOUND, "requested lease not found"),
    errors.LeaseExists: (StatusCode.FAILED_PRECONDITION, "lease already exists"),
    errors.PermissionDenied: (StatusCode.PERMISSION_DENIED, "permission denied"),
    errors.Unauthenticated: (StatusCode.UNAUTHENTICATED, "invalid auth token"),
    errors.ShuttingDown: (StatusCode.UNAVAILABLE, "server stopped"),
    errors.NoQuorum: _TIMED_OUT,
    errors.TimedOut: _TIMED_OUT,
    errors.QuotaExceeded: _NO_SPACE,
    errors.DiskFull: _NO_SPACE,
    errors.TooManyRequests: _TOO_MANY_REQUESTS,
    errors.UserLimitExceeded: _TOO_MANY_REQUESTS,
}
_CODE_BY_HTTP_STATUS = {
    400: StatusCode.INVALID_ARGUMENT,
    403: StatusCode.PERMISSION_DENIED,
    413: StatusCode.INVALID_ARGUMENT,
    429: StatusCode.RESOURCE_EXHAUSTED,
    500: StatusCode.UNKNOWN,
    503: StatusCode.UNAVAILABLE,
}


def to_grpc_error(error: RaftkvError) -> GrpcError:
    """Returns etcd's error for the same case, or an error with raftkv's own text if etcd has none."""
    if isinstance(error, GrpcError):
        return error
    if known := _ETCD_ERRORS.get(type(error)):
        return GrpcError(known[0], f"etcdserver: {known[1]}", error.outcome)
    number = None if isinstance(error, errors.CrossShard) else _CODE_BY_HTTP_STATUS.get(error.status)
    return GrpcError(number or StatusCode.FAILED_PRECONDITION, f"raftkv: {error.detail}", error.outcome)
