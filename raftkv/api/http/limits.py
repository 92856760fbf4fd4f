"""Limits of requests, connections and streams."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.kv.commands.cost import MAX_WORK


@dataclass(frozen=True, slots=True)
class ApiLimits:
    """``config.Config`` describes the fields that it has, too."""

    max_key_bytes: int
    max_value_bytes: int
    max_request_bytes: int
    request_timeout_ms: float
    max_request_timeout_ms: float
    max_connections: int = 10_000  # of clients, at a time
    keep_alive_s: float = 75.0  # how long a connection may be idle
    max_buffer_bytes: int = 256 << 20  # of bodies, unread responses and events, of all clients together
    max_stall_ms: float = 30_000.0  # how long a client may read nothing of its response
    max_backups: int = 2  # at a time; less than the number of snapshots that the state machine can keep
    max_backup_stall_ms: float = 30_000.0  # how long the client of a backup may read nothing
    max_backup_kept_bytes: int = 256 << 20  # for each backup, of rows that were changed meanwhile
    work_budget: int = MAX_WORK
    max_txn_operations: int = 500  # compares and operations of all branches: they are parsed without a pause
    max_read_items: int = 2_000  # of all ranges that a transaction or batch reads
    max_batch_operations: int = 10_000
    max_watches: int = 20_000  # at a time, including requests that wait for a change
    max_watch_stall_ms: float = 10_000.0  # how long a watching client may read nothing
    max_watch_staleness_ms: float = 10_000.0  # without a leader for so long, a node ends its watches
    allow_host: tuple[str, ...] = ()
    allow_origin: tuple[str, ...] = ()
    client_cert_auth: bool = False
