"""Files that can only be read once."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def open_text_pipe(text: str) -> Iterator[Path]:
    """Yield the path of a pipe that contains ``text``, like the shell's ``<(echo text)``."""
    reader, writer = os.pipe()
    os.write(writer, f"{text}\n".encode())
    os.close(writer)
    try:
        yield Path(f"/dev/fd/{reader}")
    finally:
        os.close(reader)
