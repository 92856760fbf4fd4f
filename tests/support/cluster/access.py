"""How the clients of tests reach nodes of real processes: with TLS if ``RAFTKV_TEST_CA`` is set, and with
the token in ``RAFTKV_TEST_TOKEN``. The processes of the nemesis inherit the variables.
"""

from __future__ import annotations

import os
import ssl
from functools import cache
from pathlib import Path

CA_VARIABLE = "RAFTKV_TEST_CA"
TOKEN_VARIABLE = "RAFTKV_TEST_TOKEN"


def tls() -> ssl.SSLContext | None:
    """None: without TLS."""
    ca = os.environ.get(CA_VARIABLE)
    return None if not ca else _context(ca, Path(ca).stat().st_mtime_ns)


@cache
def _context(ca: str, changed_ns: int) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=ca)


def credentials() -> dict[str, str]:
    """As headers."""
    token = os.environ.get(TOKEN_VARIABLE)
    return {"Authorization": f"Bearer {token}"} if token else {}


def url_of(address: str) -> str:
    """``address``: HOST:PORT."""
    return f"{'http' if tls() is None else 'https'}://{address}"
