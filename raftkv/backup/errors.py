"""The errors of backups, and the translation of file and storage errors into them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.errors import FatalNodeError

_ARGUMENTS = {"--cluster": "cluster", "--id": "node_id", "--data-dir": "data_dir"}
_OPTION = re.compile(rf"(?<!\S)({'|'.join(_ARGUMENTS)})\b")


class BackupError(Exception):
    """A backup can't be made, read or restored. The message is one line with the reason and what to do."""


class Full(BackupError):
    """There is no space for an object."""


class DestinationUnavailable(BackupError):
    """The object store is unreachable or overloaded. A retry may succeed."""


class BadArgument(BackupError):
    """An error whose message names the library's arguments. ``for_command`` names the options instead."""

    def __init__(self, for_command: str) -> None:
        super().__init__(_OPTION.sub(lambda option: _ARGUMENTS[option[0]], for_command))
        self.for_command = for_command


@contextmanager
def os_errors_translated(subject: object) -> Iterator[None]:
    """Turn an ``OSError`` into a ``BackupError``, whose message is ``subject``, a colon and the reason."""
    try:
        yield
    except OSError as error:
        raise BackupError(f"{subject}: {error.strerror or error}") from error


@contextmanager
def start_errors_translated() -> Iterator[None]:
    """Turn a ``FatalNodeError`` of the storage or the configuration into a ``BackupError``."""
    try:
        yield
    except FatalNodeError as error:
        raise (BadArgument if _OPTION.search(str(error)) else BackupError)(str(error)) from error
