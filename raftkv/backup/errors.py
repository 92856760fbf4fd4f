"""The errors of backups, and the translation of file and storage errors into them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.errors import FatalNodeError

_ARGUMENT_BY_OPTION = {"--cluster": "cluster", "--id": "node_id", "--data-dir": "data_dir"}
_OPTION_PATTERN = re.compile(rf"(?<!\S)({'|'.join(_ARGUMENT_BY_OPTION)})\b")


class BackupError(Exception):
    """A backup can't be made, read or restored. The message is one line with the reason and what to do."""


class DestinationFull(BackupError):
    """There is no space for an object."""


class DestinationUnavailable(BackupError):
    """The object store is unreachable or overloaded. A retry may succeed."""


class BadArgument(BackupError):
    """An error whose message names the library's arguments. ``cli_message`` names the options instead."""

    def __init__(self, for_command: str) -> None:
        super().__init__(_OPTION_PATTERN.sub(lambda option: _ARGUMENT_BY_OPTION[option[0]], for_command))
        self.cli_message = for_command


@contextmanager
def translate_os_errors(subject: object) -> Iterator[None]:
    """Turn an ``OSError`` into a ``BackupError``, whose message is ``subject``, a colon and the reason."""
    try:
        yield
    except OSError as error:
        raise BackupError(f"{subject}: {error.strerror or error}") from error


@contextmanager
def translate_node_errors() -> Iterator[None]:
    """Turn a ``FatalNodeError`` of the storage or the configuration into a ``BackupError``."""
    try:
        yield
    except FatalNodeError as error:
        raise (BadArgument if _OPTION_PATTERN.search(str(error)) else BackupError)(str(error)) from error
