"""Keeps the clients of a test, and those of its child processes, away from all clusters but the test's own.

The environment leads new clients to the test's cluster. That isn't enough, because a client may exist
already, or have its endpoints from the program's settings. So requests to other endpoints aren't sent.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from raftkv.client.async_client import ENDPOINTS_VARIABLE
from raftkv.client.http import allowed_endpoints
from raftkv.client.http.credentials import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE
from raftkv.client.http.tls import CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE

# These variables lead a client, a command or a new node to a real cluster, or have its credentials.
_HIDDEN_VARIABLES = (
    *("RAFTKV_CONFIG", "RAFTKV_JOIN"),
    *(TOKEN_VARIABLE, TOKEN_FILE_VARIABLE, CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE),
)

# These are the endpoints of each ``LocalCluster`` that runs.
_test_endpoints: set[str] = set()


@contextmanager
def isolate_clients(endpoints: str | None, inherited: Mapping[str, str]) -> Iterator[None]:
    """Within the block, clients only reach a ``LocalCluster``, and by default that with ``endpoints``.

    ``inherited`` is the environment with which the tests were started. What they have set themselves stays.
    """
    allowed_before = allowed_endpoints.current
    hidden = [
        name for name in _HIDDEN_VARIABLES if name in inherited and os.environ.get(name) == inherited[name]
    ]
    changed = (*hidden, ENDPOINTS_VARIABLE, allowed_endpoints.ENV_VARIABLE)
    before = {name: os.environ.pop(name, None) for name in changed}
    _allow_only_test_endpoints()
    if endpoints is not None:
        os.environ[ENDPOINTS_VARIABLE] = endpoints
    try:
        yield
    finally:
        allowed_endpoints.current = allowed_before
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        _refresh_allowed_endpoints()


@contextmanager
def suspend_isolation() -> Iterator[None]:
    """Within the block, clients may use any endpoint. The environment still leads to the test's cluster."""
    was_isolated = allowed_endpoints.current is not None
    allowed_endpoints.current = None
    os.environ.pop(allowed_endpoints.ENV_VARIABLE, None)
    try:
        yield
    finally:
        if was_isolated:
            _allow_only_test_endpoints()


def add_cluster(endpoints: str) -> None:
    _test_endpoints.add(endpoints)
    _refresh_allowed_endpoints()


def remove_cluster(endpoints: str) -> None:
    _test_endpoints.discard(endpoints)
    _refresh_allowed_endpoints()


def _refresh_allowed_endpoints() -> None:
    if allowed_endpoints.current is not None:
        _allow_only_test_endpoints()


def _allow_only_test_endpoints() -> None:
    allowed_endpoints.current = os.environ[allowed_endpoints.ENV_VARIABLE] = ",".join(_test_endpoints)
