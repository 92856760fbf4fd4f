"""gRPC status codes, and the mapping from raftkv's errors to etcd's.

The messages must match etcd's exactly: clients identify errors by their text, and use both the code and the
text to decide whether to retry.
"""

from enum import IntEnum

from raftkv import errors
from raftkv.errors import Outcome, RaftkvError


class StatusCode(IntEnum):
    """gRPC status codes: https://grpc.io/docs/guides/status-codes/"""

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


_HTTP_STATUS_BY_CODE = {
    StatusCode.CANCELED: 408,
    StatusCode.INVALID_ARGUMENT: 400,
    StatusCode.NOT_FOUND: 404,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.RESOURCE_EXHAUSTED: 429,
    StatusCode.FAILED_PRECONDITION: 400,
    StatusCode.OUT_OF_RANGE: 400,
    StatusCode.UNIMPLEMENTED: 501,
    StatusCode.UNAVAILABLE: 503,
    StatusCode.UNAUTHENTICATED: 401,
}


class GrpcError(RaftkvError):
    """The status of a failed call: a gRPC code and a message.

    The inherited ``status`` (HTTP) and ``code`` (raftkv's error code) are derived from ``grpc_code``.
    """

    code = "etcd"

    def __init__(self, grpc_code: StatusCode, text: str, outcome: Outcome = Outcome.NOT_APPLIED) -> None:
        # Escape lone surrogates, which UTF-8 can't encode.
        super().__init__(text.encode("utf-8", "backslashreplace").decode(), outcome=outcome)
        self.grpc_code = grpc_code
        self.status = _HTTP_STATUS_BY_CODE.get(grpc_code, 500)
        self.code = f"etcd_{grpc_code.name.lower()}"

    @property
    def code_name(self) -> str:
        """The name of the code, as Go prints it."""
        return self.grpc_code.name.title().replace("_", "")

    @property
    def go_error_string(self) -> str:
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
"""NB: etcd's Go client doesn't resume a watch after this message."""
NO_CONNECTION_AVAILABLE = "there is no connection available"
"""NB: etcd's Go client retries after this message. Never use it for a write that may have been applied."""
SERVER_STOPPED = "etcdserver: server stopped"

_TIMED_OUT = StatusCode.UNAVAILABLE, "request timed out"
_NO_SPACE = StatusCode.RESOURCE_EXHAUSTED, "mvcc: database space exceeded"
_TOO_MANY_REQUESTS = StatusCode.RESOURCE_EXHAUSTED, "too many requests"
_ETCD_STATUS_BY_ERROR_TYPE: dict[type[RaftkvError], tuple[StatusCode, str]] = {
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
# The fallback for errors that have no etcd equivalent.
_CODE_BY_HTTP_STATUS = {
    400: StatusCode.INVALID_ARGUMENT,
    403: StatusCode.PERMISSION_DENIED,
    413: StatusCode.INVALID_ARGUMENT,
    429: StatusCode.RESOURCE_EXHAUSTED,
    500: StatusCode.UNKNOWN,
    503: StatusCode.UNAVAILABLE,
}


def to_grpc_error(error: RaftkvError) -> GrpcError:
    """Convert an error to its etcd equivalent. If there is none, keep raftkv's message."""
    if isinstance(error, GrpcError):
        return error
    if equivalent := _ETCD_STATUS_BY_ERROR_TYPE.get(type(error)):
        etcd_code, text = equivalent
        return GrpcError(etcd_code, f"etcdserver: {text}", error.outcome)
    # ``CrossShard`` has HTTP status 400, but here it means that the store is sharded, not that an argument is
    # invalid.
    code = None if isinstance(error, errors.CrossShard) else _CODE_BY_HTTP_STATUS.get(error.status)
    return GrpcError(code or StatusCode.FAILED_PRECONDITION, f"raftkv: {error.detail}", error.outcome)
