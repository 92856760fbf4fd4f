"""What a client authenticates with: a token, or a user's name and password."""

from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from raftkv.base.tokens import read_tokens
from raftkv.errors import BadRequest

TOKEN_VARIABLE = "RAFTKV_TOKEN"  # noqa: S105 - where it is, not what
TOKEN_FILE_VARIABLE = "RAFTKV_TOKEN_FILE"  # noqa: S105

HEADER = "Authorization"

Stamp = tuple[int, ...]


class Credentials:
    """Without arguments: the token in ``RAFTKV_TOKEN``, or in the file that ``RAFTKV_TOKEN_FILE`` names, if
    any. A file may be replaced while the program runs.
    """

    def __init__(
        self,
        token: str | os.PathLike[str] | Callable[[], Sequence[str]] | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        """``token``: its text, the path of a file with tokens, or a function that returns the current ones.
        Raises ``ValueError`` unless it is a token, or a user with a password.
        """
        if (user is None) != (password is None) or (token is not None and user is not None):
            raise ValueError("give a token, or a user and a password")
        if ":" in (user or ""):  # RFC 7617
            raise ValueError(
                "HTTP can't send a password for a name with a colon: use a token or a certificate"
            )
        self.given: dict[str, Any] = {"token": token, "user": user, "password": password}
        self._source: Callable[[], Sequence[str]] | None = None  # of tokens that may change
        self._tokens: Sequence[str] = ()
        self._former: Sequence[str] = ()
        self._headers: Mapping[str, str] = {}
        if token is None and user is None:
            name = os.environ.get(TOKEN_FILE_VARIABLE, "")
            token = os.environ.get(TOKEN_VARIABLE) or (Path(name) if name else "")
        if user is not None:
            self._headers = {HEADER: f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"}
        elif isinstance(token, os.PathLike):
            self._source = _TokenFile(Path(token)).tokens
        elif callable(token):
            self._source = token
        elif token:
            self._headers = _bearer(token.strip())  # a file's text ends with a newline

    def headers(self) -> Mapping[str, str]:
        """For each request. Raises ``BadRequest`` if the file can't be read."""
        if self._source is None:
            return self._headers
        tokens, known = self._source(), self._tokens
        if tokens != known:
            self._former, self._tokens = known, tokens
        return _bearer(tokens[0]) if tokens else {}

    def alternatives(self) -> Iterator[Mapping[str, str]]:
        """The headers to try after a request was rejected while the tokens are being replaced. The node may
        have loaded its own file earlier or later than this client, or during the request.
        """
        self.headers()
        if len(known := dict.fromkeys((*self._tokens, *self._former))) > 1:
            yield from map(_bearer, known)
            yield self.headers()  # a request with a former one may have waited until that was revoked


class _TokenFile:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._stamp: Stamp = ()  # of the file that was read
        self._tokens: Sequence[str] = ()

    def tokens(self) -> Sequence[str]:
        """While it is being replaced, the last ones. Raises ``BadRequest`` if there never were any."""
        try:
            stamp = stamp_of(self._path)
        except OSError:
            stamp = ()
        if not stamp or stamp != self._stamp:
            try:
                self._tokens, self._stamp = read_tokens(self._path), stamp
            except ValueError as error:
                if not self._tokens:
                    raise BadRequest(str(error)) from None
        return self._tokens


def stamp_of(path: str | Path) -> Stamp:
    """Differs after a change of the file, even if its modification time was preserved. Raises OSError."""
    found = Path(path).stat()
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _bearer(token: str) -> Mapping[str, str]:
    return {HEADER: f"Bearer {token}"}
