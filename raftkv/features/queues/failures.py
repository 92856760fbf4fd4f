"""The record of a job's last failure, which is stored as JSON."""

import json
import re
from bisect import bisect_right
from datetime import datetime
from itertools import accumulate
from typing import NamedTuple

from raftkv.protocol.queues import MAX_PRIORITY, escape_surrogates
from raftkv.state_machine.commands.operations import MAX_INT64

# The message after an error's type, in ``TYPE: MESSAGE`` or ``TYPE(MESSAGE)``.
_ERROR_MESSAGE_RE = re.compile(r"(: |\().*")


class FailureRecord(NamedTuple):
    """The error, traceback, worker name and start time of a failed attempt. Times are in ISO 8601.

    Only the record of a dead letter (a job that has used up its attempts) also has the ``time`` of the
    failure, and the job's ``attempts`` and ``priority``.
    """

    error: str = ""
    traceback: str = ""
    worker: str = ""
    started: str = ""
    time: str = ""
    attempts: int = 0
    priority: int = 0

    def __bytes__(self) -> bytes:
        # The stored format always has the ``error`` field, even if it is empty.
        fields = {name: value for name, value in self._asdict().items() if value or name == "error"}
        return json.dumps(fields).encode()

    @property
    def size_bytes(self) -> int:
        """The approximate size, counting only the free-text fields."""
        return len(self.error) + len(self.traceback) + len(self.worker)

    def truncated(self, error_bytes: int) -> FailureRecord:
        """Return a copy with the error cut to ``error_bytes``, and no traceback, worker or start time."""
        # Measure the error as JSON, which needs several bytes for an escaped character.
        quotes_bytes = 2
        cumulative_json_bytes = accumulate(
            len(json.dumps(character)) - quotes_bytes for character in self.error[:error_bytes]
        )
        error = self.error[: bisect_right(list(cumulative_json_bytes), error_bytes)]
        return self._replace(error=error, traceback="", worker="", started="")

    def with_error_type_only(self) -> FailureRecord:
        """Return a copy in which the message after the error type is replaced by "...", line by line."""
        return self._replace(error=_ERROR_MESSAGE_RE.sub(r"\1...", self.error))

    @staticmethod
    def parse(value: bytes) -> FailureRecord:
        """Parse a stored record. Return an empty record if ``value`` is invalid."""
        try:
            fields = FailureRecord()._asdict() | json.loads(value)
            return FailureRecord(
                escape_surrogates(str(fields["error"])),
                escape_surrogates(str(fields["traceback"])),
                escape_surrogates(str(fields["worker"])),
                _normalize_timestamp(fields["started"]),
                _normalize_timestamp(fields["time"]),
                max(0, min(MAX_INT64, int(fields["attempts"]))),
                max(-MAX_PRIORITY, min(MAX_PRIORITY, int(fields["priority"]))),
            )
        except ValueError, TypeError, OverflowError, RecursionError:
            return FailureRecord()


def _normalize_timestamp(text: str) -> str:
    return datetime.fromisoformat(text).isoformat() if text else ""
