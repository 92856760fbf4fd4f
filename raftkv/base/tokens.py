"""The form of access tokens, and the files that hold them."""

from __future__ import annotations

import re
from pathlib import Path

from raftkv.base.text_files import decode_text

# This minimum matters for root tokens, which operators choose. ``openssl rand -hex 32`` prints 64.
MIN_TOKEN_CHARS = 20
MAX_TOKEN_CHARS = 1024
# These are the tokens that RFC 6750 allows in a header.
_TOKEN = re.compile(r"[A-Za-z0-9._~+/-]+=*")


def read_tokens(path: str | Path) -> tuple[str, ...]:
    """Reads at least one token from a file, one per line. Raises ``ValueError`` with a reason."""
    try:
        text = decode_text(Path(path).read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it isn't text"
        raise ValueError(f"cannot read the token in {path}: {reason}") from None
    tokens = tuple(filter(None, map(str.strip, text.splitlines())))
    for token in tokens or ("",):
        check_token(token, f"the token in {path}")
    return tokens


def check_token(text: str, what: str = "the token") -> None:
    """Raises ``ValueError`` unless ``text`` can be sent in a header. The message omits the token."""
    if not MIN_TOKEN_CHARS <= len(text) <= MAX_TOKEN_CHARS or _TOKEN.fullmatch(text) is None:
        raise ValueError(
            f"{what} must have {MIN_TOKEN_CHARS} to {MAX_TOKEN_CHARS} characters of A-Z a-z 0-9 . _ ~ + / - "
            "(openssl rand -hex 32 makes one)"
        )
