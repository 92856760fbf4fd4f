"""What a client authenticates with: a token, or a user's name and password."""

from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from raftkv.base.tokens import read_tokens
from raftkv.errors import BadRequest

TOKEN_VARIABLE = "RAFTKV_TOKEN"  # noqa: S105 - the name of a variable, not a secret
TOKEN_FILE_VARIABLE = "RAFTKV_TOKEN_FILE"  # noqa: S105

HEADER = "Authorization"

FileSignature = tuple[int, ...]


class Credentials:
    """Provides the header ``Authorization`` for a client's requests.

    Without arguments, it uses the token in ``RAFTKV_TOKEN``, or in the file that ``RAFTKV_TOKEN_FILE`` names,
    if any. The file may be replaced while the program runs.
    """

    def __init__(
        self,
        token: str | os.PathLike[str] | Callable[[], Sequence[str]] | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        """``token`` is a token, the path of a token file, or a function that returns the current tokens.

        Raises ``ValueError`` if a user comes without a password, or together with a token.
        """
        if (user is None) != (password is None) or (token is not None and user is not None):
            raise ValueError("give a token, or a user and a password")
        # Basic authentication allows no colon in a user name (RFC 7617).
        if ":" in (user or ""):
            raise ValueError(
                "HTTP can't send a password for a name with a colon: use a token or a certificate"
            )
        self.init_kwargs: dict[str, Any] = {"token": token, "user": user, "password": password}
        # If the tokens may change, this function returns the current ones.
        self._token_source: Callable[[], Sequence[str]] | None = None
        self._tokens: Sequence[str] = ()
        self._previous_tokens: Sequence[str] = ()
        self._headers: Mapping[str, str] = {}
        if token is None and user is None:
            name = os.environ.get(TOKEN_FILE_VARIABLE, "")
            token = os.environ.get(TOKEN_VARIABLE) or (Path(name) if name else "")
        if user is not None:
            self._headers = {HEADER: f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"}
        elif isinstance(token, os.PathLike):
            self._token_source = _TokenFile(Path(token)).load_tokens
        elif callable(token):
            self._token_source = token
        elif token:
            # A token that was read from a file ends with a newline.
            self._headers = _build_bearer_header(token.strip())

    def get_headers(self) -> Mapping[str, str]:
        """Returns the headers for a request. Raises ``BadRequest`` if the token file can't be read."""
        if self._token_source is None:
            return self._headers
        tokens = self._token_source()
        known = self._tokens
        if tokens != known:
            self._previous_tokens, self._tokens = known, tokens
        return _build_bearer_header(tokens[0]) if tokens else {}

    def iter_fallback_headers(self) -> Iterator[Mapping[str, str]]:
        """Yields the headers to try after a request was rejected while the tokens are being replaced.

        The node may have loaded its own file earlier or later than this client, or during the request.
        """
        self.get_headers()
        if len(known := dict.fromkeys((*self._tokens, *self._previous_tokens))) > 1:
            yield from map(_build_bearer_header, known)
            # The current token is tried again: a request with a former token may have waited until that token
            # was revoked.
            yield self.get_headers()


class _TokenFile:
    def __init__(self, path: Path) -> None:
        self._path = path
        # The stamp identifies the version of the file that was last read.
        self._signature: FileSignature = ()
        self._tokens: Sequence[str] = ()

    def load_tokens(self) -> Sequence[str]:
        """Returns the tokens in the file, or the previous tokens while the file is being replaced.

        Raises ``BadRequest`` if no token was ever read.
        """
        try:
            stamp = read_file_signature(self._path)
        except OSError:
            stamp = ()
        if not stamp or stamp != self._signature:
            try:
                self._tokens, self._signature = read_tokens(self._path), stamp
            except ValueError as error:
                if not self._tokens:
                    raise BadRequest(str(error)) from None
        return self._tokens


def read_file_signature(path: str | Path) -> FileSignature:
    """Returns a value that changes with the file, even if its modification time is preserved.

    Raises ``OSError`` if the file can't be accessed.
    """
    found = Path(path).stat()
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _build_bearer_header(token: str) -> Mapping[str, str]:
    return {HEADER: f"Bearer {token}"}
