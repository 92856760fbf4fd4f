"""Backup exceptions, and context managers that translate OS and node errors into them."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.errors import FatalNodeError

_ARGUMENT_BY_OPTION = {"--cluster": "cluster", "--id": "node_id", "--data-dir": "data_dir"}
_OPTION_PATTERN = re.compile(rf"(?<!\S)({'|'.join(_ARGUMENT_BY_OPTION)})\b")


class BackupError(Exception):
    """A backup can't be made, read or restored. The message is one line with the reason and what to do."""


class DestinationFull(BackupError):
    """The backup destination is out of space, or has reached its quota."""


class DestinationUnavailable(BackupError):
    """The object store is unreachable or overloaded. A retry may succeed."""


class ObjectArchived(BackupError):
    """The object is in an archive storage class, such as Glacier. It is intact, but can't be read now."""


class OnlyOneGroup(BackupError):
    """An intact snapshot has only one group of a sharded store."""


class BadArgument(BackupError):
    """An invalid argument. The message uses Python argument names, and ``cli_message`` uses CLI options."""

    def __init__(self, cli_message: str) -> None:
        super().__init__(_OPTION_PATTERN.sub(lambda option: _ARGUMENT_BY_OPTION[option[0]], cli_message))
        self.cli_message = cli_message


@contextmanager
def translate_os_errors(subject: object) -> Iterator[None]:
    """Translate an ``OSError`` into a ``BackupError`` with the message ``SUBJECT: REASON``."""
    try:
        yield
    except OSError as error:
        raise BackupError(f"{subject}: {error.strerror or error}") from error


@contextmanager
def translate_node_errors() -> Iterator[None]:
    """Translate a ``FatalNodeError`` from storage or configuration code into a ``BackupError``."""
    try:
        yield
    except FatalNodeError as error:
        error_class = BadArgument if _OPTION_PATTERN.search(str(error)) else BackupError
        raise error_class(str(error)) from error


def format_later_release_warning(later_format: str) -> str:
    """Return the warning for a backup that is saved, although this release can't read it."""
    return (
        f"the cluster has {later_format}. The backup is saved, but only its checksums are checked. Upgrade "
        "raftkv here to check the rest, or to restore it"
    )
