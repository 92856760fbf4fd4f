"""Size, time and concurrency limits for requests, connections and streams."""

from dataclasses import dataclass

from raftkv.base.text import format_size
from raftkv.protocol.limits import MAX_TXN_OPERATIONS


@dataclass(frozen=True, slots=True)
class ApiLimits:
    """The limits that a node's APIs enforce.

    ``build_api_limits`` fills the fields without a default from ``config.Config``, where they are documented.
    """

    max_key_bytes: int
    max_value_bytes: int
    max_request_bytes: int
    request_timeout_ms: float
    max_request_timeout_ms: float
    work_budget: int
    max_watches: int
    max_connections: int
    keep_alive_s: float
    max_buffer_bytes: int
    allow_host: tuple[str, ...]
    allow_origin: tuple[str, ...]
    trusted_proxy: tuple[str, ...]
    client_cert_auth: bool
    websocket: bool

    # How long a client may go without reading any of a response, stream or download.
    max_stall_ms: float = 30_000.0

    # Maximum number of concurrent backup downloads. Must be less than the number of snapshots that the state
    # machine can hold at a time.
    max_backups: int = 2

    # Maximum size of the old values that one backup retains because their keys changed during the download.
    max_backup_retained_bytes: int = 256 << 20

    # Maximum number of comparisons and operations across all branches of a transaction, which is parsed
    # without yielding to the event loop.
    max_txn_operations: int = MAX_TXN_OPERATIONS

    # Maximum total number of items across all range reads of a transaction or batch.
    max_read_items: int = 2_000
    max_batch_operations: int = 10_000

    # A node ends its watches and waiting requests once it has had no leader, or has lagged behind the leader,
    # for this long. Those with ``consistency=stale`` are exempt.
    max_watch_staleness_ms: float = 10_000.0


def format_size_hint(option: str, size_bytes: int, ceiling_bytes: int) -> str:
    """Name the ``option`` that limits a size ("" for none), and its ceiling if even that is too small."""
    if not option:
        return "a fixed limit"
    if size_bytes > ceiling_bytes:
        return f"{option} can't exceed {format_size(ceiling_bytes)}"
    return option
