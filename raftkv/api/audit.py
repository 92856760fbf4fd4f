"""The audit log: one JSON line per audited request, with the user, the operation, the keys and the outcome.

- The log never contains values, passwords or tokens. A request is described only by the fields of
  ``AuditRecord``.
- Logging never delays a request. If the disk can't keep up, or too many requests are unauthenticated, records
  are dropped, and the number of dropped records is logged.
- The file is reopened for each write, so that it can be renamed at any time.
- The file may be a named pipe. A stalled or missing reader blocks neither startup nor shutdown.
"""

import asyncio
import errno
import os
import re
import select
import time
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from time import perf_counter
from typing import Any

import msgspec

from raftkv.base.logs import get_logger
from raftkv.database import Database
from raftkv.database.auth.permissions import RequiredPermission, format_permission, iter_required_permissions
from raftkv.errors import RaftkvError
from raftkv.state_machine.commands.commands import RequestCommand

logger = get_logger(__name__)

# Records are buffered for this long, and then written in one batch.
_FLUSH_DELAY_S = 0.1
_MAX_BUFFERED_BYTES = 32 << 20

# The longest that one write attempt waits for a pipe's reader.
_PIPE_WAIT_S = 1.0

# A record lists at most this many operations.
_MAX_OPERATIONS = 1_000
# Clients without credentials must not be able to fill the disk.
_MAX_ANONYMOUS_RECORDS_PER_S = 100
_MAX_ANONYMOUS_PATH_CHARS = 200

# Matches the end of an API token. Someone who wants to delete a token may send all of it instead of its id.
_TOKEN_SECRET_RE = re.compile(r"((?:~|%7[Ee])[0-9a-f]{12}(?:~|%7[Ee]))[A-Za-z0-9_-]{43}")


@dataclass(slots=True)
class AuditRecord:
    """The details of one request, collected for the audit log and ``RequestStats``.

    ``client`` is the client's address. ``query`` is only set after its parameters have been validated,
    because unknown parameters could contain anything. ``commands`` are the operations in the request's body,
    such as those of a transaction or batch.
    """

    client: str
    method: str
    path: str  # percent-encoded
    query: str = ""

    # The user's view of the database, or the node's own if authentication is off. None if the request hasn't
    # passed authentication.
    database: Database | None = None
    commands: list[RequestCommand] = field(default_factory=list)
    # Set for requests that aren't audited, and after logging, so that no request is logged twice.
    skip_audit_log: bool = False

    # ``perf_counter`` times: the request's arrival, and a (name, end time) pair for each phase.
    started_at_s: float = field(default_factory=perf_counter)
    phase_end_times: tuple[tuple[str, float], ...] = ()

    def end_phase(self, name: str) -> None:
        """Record the end of a phase, so that ``raftkv slow`` can show where the request spent its time."""
        self.phase_end_times += ((name, perf_counter()),)


class AuditLog:
    """Writes the audit log of one node. Use it only from the node's event loop."""

    def __init__(self, path: Path, node_id: str) -> None:
        self._path = path
        self._node_id = node_id
        self._buffered_lines: list[bytes] = []
        self._buffered_bytes = 0
        # Records that were dropped or couldn't be written. The next batch reports their number.
        self._lost_record_count = 0

        # The number of unauthenticated records in the current one-second window.
        self._anonymous_record_count = 0
        self._window_started_at_s = 0.0
        self._flush_task: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()

    def check_writable(self) -> None:
        """Raise ``OSError`` if the file can't be written."""
        _append_to_file(self._path, b"")

    def write(self, record: AuditRecord, status: int | None, error: RaftkvError | None = None) -> None:
        """Log a record, unless ``skip_audit_log`` is set. Streams are logged when they start.

        ``status`` is the response's HTTP status, or None if there is no response, as after a disconnect.
        """
        if record.skip_audit_log:
            return
        record.skip_audit_log = True
        if record.database is None:
            record.path = record.path[:_MAX_ANONYMOUS_PATH_CHARS]
            if not self._try_consume_anonymous_quota():
                self._lost_record_count += 1
                return
        session = None if record.database is None else record.database.session
        fields: dict[str, Any] = {
            "time": datetime.fromtimestamp(time.time(), UTC).isoformat(timespec="milliseconds"),
            "node": self._node_id,
            "client": record.client,
            "user": None if session is None else session.user,
            "credential": None if session is None else session.credential_description,
            "method": record.method,
            "path": _TOKEN_SECRET_RE.sub(r"\1REDACTED", record.path),
            "query": record.query,
            "status": status,
            "code": None if error is None else error.code,
            "outcome": None if error is None else error.outcome.value,
            "duration_ms": round((perf_counter() - record.started_at_s) * 1000, 1),
        }
        if record.commands:
            # Each operation is described by the permission that it requires: an action, and keys or a lease.
            permissions = (
                permission for command in record.commands for permission in iter_required_permissions(command)
            )
            fields["operations"] = [
                _format_required_permission(permission) for permission in islice(permissions, _MAX_OPERATIONS)
            ]
            # Count what ``islice`` has left in the generator.
            fields["more_operations"] = sum(1 for _ in permissions)
        self._buffer_line(msgspec.json.encode(fields) + b"\n")

    def _try_consume_anonymous_quota(self) -> bool:
        """Count an unauthenticated record, and return whether it is within the rate limit."""
        now_s = time.monotonic()
        if now_s - self._window_started_at_s >= 1:
            self._anonymous_record_count = 0
            self._window_started_at_s = now_s
        self._anonymous_record_count += 1
        return self._anonymous_record_count <= _MAX_ANONYMOUS_RECORDS_PER_S

    def _buffer_line(self, line: bytes) -> None:
        if self._buffered_bytes + len(line) > _MAX_BUFFERED_BYTES:
            self._lost_record_count += 1
            return
        self._buffered_lines.append(line)
        self._buffered_bytes += len(line)
        if self._flush_task is None:
            self._flush_task = asyncio.create_task(self._flush_loop())

    async def _flush_loop(self) -> None:
        """Write the buffered lines in batches, until none are left."""
        while self._buffered_lines:
            # Collect more lines for the batch, unless the log is closing.
            with suppress(TimeoutError):
                async with asyncio.timeout(_FLUSH_DELAY_S):
                    await self._closing.wait()
            lines = self._buffered_lines
            self._buffered_lines = []
            self._buffered_bytes = 0
            lost_count = self._lost_record_count
            self._lost_record_count = 0
            lost_records_line = (
                msgspec.json.encode({"node": self._node_id, "lost_records": lost_count}) + b"\n"
                if lost_count
                else b""
            )
            try:
                await self._append_all(b"".join(lines) + lost_records_line)
            except OSError as error:
                logger.error("Audit records lost", path=str(self._path), reason=str(error))
                self._lost_record_count += lost_count + len(lines)
        self._flush_task = None

    async def _append_all(self, data: bytes) -> None:
        """Append ``data``. For a pipe, keep trying until the log is closed. Raises ``OSError``."""
        # Each attempt returns the part that is still unwritten.
        while data := await asyncio.to_thread(_append_to_file, self._path, data):
            if self._closing.is_set():
                raise TimeoutError("the pipe wasn't read in time")
            await asyncio.sleep(_FLUSH_DELAY_S)

    async def close(self) -> None:
        """Flush the remaining records."""
        self._closing.set()
        if self._flush_task is not None:
            await self._flush_task


def _append_to_file(path: Path, data: bytes) -> bytes:
    """Append ``data``, and return the unwritten remainder if a pipe didn't accept everything in time."""
    try:
        fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)
    except OSError as error:
        # ENXIO means that the pipe currently has no reader.
        if error.errno == errno.ENXIO and path.is_fifo():
            return data
        raise
    remaining = memoryview(data)
    deadline_s = time.monotonic() + _PIPE_WAIT_S
    try:
        while remaining:
            try:
                remaining = remaining[os.write(fd, remaining) :]
            except BlockingIOError:
                if not _wait_until_writable(fd, deadline_s):
                    break
    finally:
        os.close(fd)
    return bytes(remaining)


def _wait_until_writable(fd: int, deadline_s: float) -> bool:
    """Wait until ``fd`` is writable. Return False if the ``time.monotonic`` deadline passes first."""
    poll = select.poll()
    poll.register(fd, select.POLLOUT)
    remaining_s = deadline_s - time.monotonic()
    return remaining_s > 0 and bool(poll.poll(remaining_s * 1000))


def _format_required_permission(permission: RequiredPermission) -> str:
    if permission.lease:
        return f"{permission.action}:lease {permission.lease}"
    return format_permission([permission.action], permission.start, permission.end)
