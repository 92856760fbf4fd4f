"""The error of backups, and how errors of files and of the storage become this error."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.errors import StartError


class BackupError(Exception):
    """A backup can't be made, read or restored. The message is one line with the reason and what to do."""


@contextmanager
def os_errors_translated(subject: object) -> Iterator[None]:
    """Turn an ``OSError`` into a ``BackupError``, whose message is ``subject``, a colon and the reason."""
    try:
        yield
    except OSError as error:
        raise BackupError(f"{subject}: {error.strerror or error}") from error


@contextmanager
def start_errors_translated() -> Iterator[None]:
    """Turn a ``StartError`` of the storage or the configuration into a ``BackupError``."""
    try:
        yield
    except StartError as error:
        raise BackupError(str(error)) from error
