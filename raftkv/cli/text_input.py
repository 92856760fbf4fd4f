"""Reading text files that are passed to commands."""

from __future__ import annotations

from typing import IO

import click

from raftkv.base.text_files import decode_using_bom


def read_text(file: IO[bytes]) -> str:
    """Read and decode the whole file. Raises ``click.UsageError``.

    A byte order mark selects the encoding, so that files saved on Windows can be read.
    """
    try:
        return decode_using_bom(file.read())
    except UnicodeDecodeError:
        raise click.UsageError(
            f"{getattr(file, 'name', 'the file')} isn't UTF-8 text. Save it as UTF-8"
        ) from None
