"""Printing warnings on stderr for long-running commands, including warnings that the client logs."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from raftkv.base.journal import add_journal_priority
from raftkv.cli.output import print_message
from raftkv.client.logs import job_logger


def print_to_stderr(message: str) -> None:
    """Print a line. Write errors are ignored, because a closed stderr must not terminate the command."""
    with suppress(OSError):
        print_message(message, err=True)


def warn_on_stderr(message: str) -> None:
    """Like ``print_to_stderr``, but the line has a warning's priority in systemd's journal."""
    print_to_stderr(add_journal_priority(message, logging.WARNING))


class _StderrLogHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print_to_stderr(add_journal_priority(record.getMessage(), record.levelno))


@contextmanager
def show_client_warnings() -> Iterator[None]:
    """Print the client's logged warnings, which report non-fatal problems such as outages and failed runs."""
    logger = logging.getLogger("raftkv.client")
    handler = _StderrLogHandler(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


@contextmanager
def show_done_jobs() -> Iterator[None]:
    """Print a line for each job that is done."""
    handler = _StderrLogHandler()
    original_level = job_logger.level
    job_logger.setLevel(logging.INFO)
    job_logger.addHandler(handler)
    try:
        yield
    finally:
        job_logger.removeHandler(handler)
        job_logger.setLevel(original_level)
