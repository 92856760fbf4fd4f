"""Printing warnings on stderr for long-running commands, including warnings that the client logs."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import click


def print_to_stderr(message: str) -> None:
    """Print a line. Write errors are ignored, because a closed stderr must not terminate the command."""
    with suppress(OSError):
        click.echo(message, err=True)


class _StderrLogHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print_to_stderr(record.getMessage())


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
