"""The files of the web page that nodes and the playground serve (docs/operations/dashboard.md).

They contain no data. The page gets its data from the REST API, with its user's credentials.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from secrets import token_urlsafe

FileResponse = tuple[dict[str, str], bytes]
"""The headers and the content of a response."""

_STATIC_DIR = Path(__file__).with_name("static")
_CONTENT_TYPES = {".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_HEADERS = {"Cache-Control": "no-cache", "X-Content-Type-Options": "nosniff", "X-Frame-Options": "DENY"}
_URL = re.compile(r"(https?)://([a-z0-9._-]+|\[[0-9a-f:]+\])(:[0-9]+)?(?:/.*)?")
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1")


def extract_origins(urls: Iterable[str | None]) -> set[str]:
    """Returns the origins of ``urls`` as browsers write them. localhost and 127.0.0.1 count as one host."""
    found = set()
    for match in filter(None, (_URL.fullmatch(url.lower()) for url in urls if url)):
        scheme, host, port = match.groups("")
        port = "" if (scheme, port) in (("http", ":80"), ("https", ":443")) else port
        found |= {
            f"{scheme}://{each}{port}" for each in (_LOOPBACK_HOSTS if host in _LOOPBACK_HOSTS else [host])
        }
    return found


def render_page(path: str, origins: Iterable[str], script: str = "dashboard.js") -> FileResponse:
    """Returns the HTML page, for a request to ``path``.

    The page may send requests to ``origins``, besides its own origin. ``script`` is the first module.
    """
    # The path is relative, because a proxy may have removed a prefix.
    files = "./" if path == "/ui/" else "./ui/"
    # NB: script-src 'self' would be unsafe. Any client can store a script as a value, with the same origin.
    nonce = token_urlsafe(16)
    policy = (
        f"default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; img-src 'self'; "
        f"connect-src 'self' {' '.join(sorted(origins))}; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'"
    )
    headers = {"Content-Type": "text/html; charset=utf-8", "Content-Security-Policy": policy}
    html = _load_static_files()["index.html"].decode().format(nonce=nonce, files=files, script=script)
    return _HEADERS | headers, html.encode()


def get_static_file(name: str) -> FileResponse | None:
    """Returns a file that the page uses, or None if there is no file with this name."""
    content = _load_static_files().get(name)
    kind = _CONTENT_TYPES.get(Path(name).suffix)
    return (_HEADERS | {"Content-Type": f"{kind}; charset=utf-8"}, content) if content and kind else None


@cache
def _load_static_files() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in _STATIC_DIR.iterdir()}
