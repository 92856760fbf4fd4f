"""A directory as a source: each file is a key."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from raftkv.base.setting_types import StoredSetting
from raftkv.cli.data.sync_sources.limits import MAX_DEPTH, TOO_DEEP, SourceLimitError, Tally
from raftkv.cli.data.sync_sources.names import is_hidden_name
from raftkv.cli.output import escape_bytes
from raftkv.client.encoding import decode_key

# A single line of UTF-8 text (group 1), with an optional byte order mark and trailing newline. The excluded
# surrogates are what ``decode_key`` produces for bytes that aren't UTF-8.
_ONE_LINE = re.compile(r"\ufeff?([^\0\r\n\udc80-\udcff]*)(\r?\n)?")


def read_directory(root: Path) -> Iterator[tuple[bytes, StoredSetting]]:
    """Yield a ``(name, value)`` pair for each non-hidden file under ``root``, which is a resolved path."""
    return _read_directory(root, name_prefix=b"", ancestors=(root,), tally=Tally())


def _read_directory(
    directory: Path, name_prefix: bytes, ancestors: tuple[Path, ...], tally: Tally
) -> Iterator[tuple[bytes, StoredSetting]]:
    """Yield a ``(name, value)`` pair for each non-hidden file under ``directory``, recursively.

    ``ancestors`` holds the resolved paths from the source root down to ``directory``. It is used to reject
    symlinks that leave the root or form a cycle.
    """
    if len(ancestors) > MAX_DEPTH:
        raise SourceLimitError(TOO_DEEP)
    for path in sorted(directory.iterdir()):
        name = name_prefix + os.fsencode(path.name)
        if is_hidden_name(name):
            continue
        tally.add(len(name))
        target = path.resolve(strict=True)
        if not target.is_relative_to(ancestors[0]):
            raise ValueError(f"{escape_bytes(name)} is a link out of the directory")
        if target in ancestors:
            raise ValueError(f"{escape_bytes(name)} is a link to a directory that contains it")
        if target.is_dir():
            yield from _read_directory(target, name + b"/", (*ancestors, target), tally)
        elif target.is_file():
            tally.add(target.stat().st_size, values=0)
            yield name, StoredSetting(_trim_single_line_text(target.read_bytes()))
        else:
            raise ValueError(f"{escape_bytes(name)} is neither a file nor a directory")


def _trim_single_line_text(data: bytes) -> bytes:
    """Strip the byte order mark and trailing newline that editors add to one-line text.

    Other data is returned unchanged.
    """
    one_line_match = _ONE_LINE.fullmatch(decode_key(data))
    return data if one_line_match is None else one_line_match[1].encode()
