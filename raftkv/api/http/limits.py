"""Limits of requests, connections and streams."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ApiLimits:
    """The limits of a node's APIs.

    The fields without a default come from ``config.Config``, which describes them (see ``build_api_limits``).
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

    # A client may read nothing of its response for this long.
    max_stall_ms: float = 30_000.0

    # This many backups are sent at a time. It must be less than the number of snapshots that the state
    # machine can keep.
    max_backups: int = 2

    # The client of a backup may read nothing for this long.
    max_backup_stall_ms: float = 30_000.0

    # Each backup may keep this much of the old rows that were changed while it is sent.
    max_backup_kept_bytes: int = 256 << 20

    # This limits the compares and operations of all branches, because they are parsed without a pause.
    max_txn_operations: int = 500

    # All ranges that a transaction or batch reads may together have at most this many items.
    max_read_items: int = 2_000
    max_batch_operations: int = 10_000

    # A watching client may read nothing for this long.
    max_watch_stall_ms: float = 10_000.0

    # A node ends its watches when it has had no leader for this long.
    max_watch_staleness_ms: float = 10_000.0
