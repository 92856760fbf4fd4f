"""The static files of the web dashboard, served by nodes and the playground (docs/operations/dashboard.md).

The files contain no cluster data. The page fetches its data from the REST API, with the user's credentials.
"""

import re
from collections.abc import Collection, Iterable
from functools import cache
from pathlib import Path
from secrets import token_urlsafe
from urllib.parse import urlsplit

HeadersAndBody = tuple[dict[str, str], bytes]
"""The headers and body of an HTTP response."""

_STATIC_DIR = Path(__file__).with_name("static")
_CONTENT_TYPES = {".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_COMMON_HEADERS = {
    "Cache-Control": "no-cache",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
_URL = re.compile(r"(https?)://([a-z0-9._-]+|\[[0-9a-f:]+\])(:[0-9]+)?(?:/.*)?")
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1")


def extract_origins(urls: Iterable[str | None]) -> set[str]:
    """Return the origins of ``urls`` as browsers send them. localhost and 127.0.0.1 imply each other."""
    origins = set()
    for match in filter(None, (_URL.fullmatch(url.lower()) for url in urls if url)):
        scheme, host, port = match.groups("")
        port = "" if (scheme, port) in (("http", ":80"), ("https", ":443")) else port
        aliases = _LOOPBACK_HOSTS if host in _LOOPBACK_HOSTS else [host]
        origins |= {f"{scheme}://{alias}{port}" for alias in aliases}
    return origins


def render_page(path: str, origins: Collection[str], script: str = "dashboard.js") -> HeadersAndBody:
    """Render the HTML page for a request to ``path``.

    The Content Security Policy allows requests to ``origins`` and to the page's own origin. ``script`` is the
    JavaScript entry point.
    """
    # Use a relative URL, because a proxy may have stripped a path prefix.
    static_url = "./" if path == "/ui/" else "./ui/"
    # NB: script-src 'self' would be unsafe, because any client can store a script as a value, which is then
    # served from the same origin.
    nonce = token_urlsafe(16)
    policy = (
        f"default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; img-src 'self'; "
        f"connect-src 'self' {' '.join(sorted(origins))}; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'"
    )
    headers = {"Content-Type": "text/html; charset=utf-8", "Content-Security-Policy": policy}
    if any(urlsplit(origin).hostname not in _LOOPBACK_HOSTS for origin in origins):
        # A page in the back/forward cache wouldn't learn of a sign-out on another site (see session.js).
        headers["Cache-Control"] = "no-store"
    html = _load_static_files()["index.html"].decode().format(nonce=nonce, files=static_url, script=script)
    return _COMMON_HEADERS | headers, html.encode()


def get_static_file(name: str) -> HeadersAndBody | None:
    """Return the response for a static asset, or None if there is no asset with this name."""
    content = _load_static_files().get(name)
    content_type = _CONTENT_TYPES.get(Path(name).suffix)
    return (
        (_COMMON_HEADERS | {"Content-Type": f"{content_type}; charset=utf-8"}, content)
        if content and content_type
        else None
    )


@cache
def _load_static_files() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in _STATIC_DIR.iterdir()}
