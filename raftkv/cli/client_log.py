"""Warnings of commands that run for a long time, including those in the client's log."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import click


def warn(message: str) -> None:
    """Print a warning. Errors are ignored, because a closed stderr must not end the command."""
    with suppress(OSError):
        click.echo(message, err=True)


class _StderrLogHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        warn(record.getMessage())


@contextmanager
def show_client_warnings() -> Iterator[None]:
    """Print the client's warnings, such as outages and failed runs, which don't end this process."""
    logger = logging.getLogger("raftkv.client")
    handler = _StderrLogHandler(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
