"""Log capture for in-process nodes."""

import logging
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from typing import Any

from structlog.testing import LogCapture

from raftkv.base.logs import redirect_logs


@contextmanager
def capture_logs() -> Iterator[list[MutableMapping[str, Any]]]:
    """Capture this process's log entries at all levels. An entry's message is under the key ``event``."""
    capture = LogCapture()
    logger = logging.getLogger("raftkv")
    level = logger.level
    logger.setLevel(logging.DEBUG)
    try:
        with redirect_logs(capture):
            yield capture.entries
    finally:
        logger.setLevel(level)
