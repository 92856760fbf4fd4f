"""TLS settings and credentials for test clients that connect to real node processes.

Clients use TLS if ``RAFTKV_TEST_CA`` is set, and send the token in ``RAFTKV_TEST_TOKEN``. The nemesis
processes inherit both variables.
"""

import os
import ssl
from functools import cache
from pathlib import Path

CA_VARIABLE = "RAFTKV_TEST_CA"
TOKEN_VARIABLE = "RAFTKV_TEST_TOKEN"


def get_tls_context() -> ssl.SSLContext | None:
    """Return the client TLS context, or None if TLS is disabled."""
    ca = os.environ.get(CA_VARIABLE)
    return None if not ca else _load_tls_context(ca, Path(ca).stat().st_mtime_ns)


@cache
def _load_tls_context(ca: str, mtime_ns: int) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=ca)


def get_auth_headers(token: str | None = None) -> dict[str, str]:
    """Return the authorization header for ``token`` (default: the environment's), if there is one."""
    token = token or os.environ.get(TOKEN_VARIABLE)
    return {"Authorization": f"Bearer {token}"} if token else {}


def build_node_url(address: str) -> str:
    """Return the URL for a HOST:PORT address."""
    return f"{'http' if get_tls_context() is None else 'https'}://{address}"
