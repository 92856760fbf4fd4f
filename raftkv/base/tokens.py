"""Syntax validation of access tokens, and reading of token files."""

import json
import re
from pathlib import Path

from raftkv.base.text import format_size

# The minimum matters for root tokens, which operators choose. ``openssl rand -hex 32`` gives 64 characters.
MIN_TOKEN_CHARS = 20
MAX_TOKEN_CHARS = 1024
# The limit for a file of tokens, or with a password.
MAX_SECRET_FILE_BYTES = 1 << 20
# The bearer token syntax of RFC 6750.
_TOKEN = re.compile(r"[A-Za-z0-9._~+/-]+=*")


def read_tokens(path: str | Path) -> tuple[str, ...]:
    """Read a file with one token per line. Raises ``ValueError`` if it is unreadable, empty or invalid."""
    try:
        with Path(path).open("rb") as file:
            data = file.read(MAX_SECRET_FILE_BYTES + 1)
        if len(data) > MAX_SECRET_FILE_BYTES:
            raise ValueError(
                f"cannot read the token in {path}: it has more than {format_size(MAX_SECRET_FILE_BYTES)}"
            )
        text = data.decode(json.detect_encoding(data))
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it isn't text"
        raise ValueError(f"cannot read the token in {path}: {reason}") from None
    tokens = tuple(filter(None, map(str.strip, text.splitlines())))
    # An empty file is checked as one empty token, so that it is rejected.
    for token in tokens or ("",):
        validate_token_syntax(token, f"the token in {path}")
    return tokens


def validate_token_syntax(text: str, label: str = "the token") -> None:
    """Raise ``ValueError`` unless ``text`` is a well-formed token. The message never includes the token."""
    if not MIN_TOKEN_CHARS <= len(text) <= MAX_TOKEN_CHARS or _TOKEN.fullmatch(text) is None:
        raise ValueError(
            f"{label} must have {MIN_TOKEN_CHARS} to {MAX_TOKEN_CHARS} characters of A-Z a-z 0-9 . _ ~ + / - "
            "(openssl rand -hex 32 makes one)"
        )
