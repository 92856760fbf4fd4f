"""Test isolation: prevents clients in a test, or in its child processes, from reaching a real cluster.

Environment variables point new clients at the test's cluster. That alone isn't enough, because a client may
already exist, or may take its endpoints from the program's settings. An allowlist therefore blocks requests
to all other endpoints. It is ``allowed_endpoints.allowlist``: comma-separated URLs, or None while isolation
is off.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from raftkv.client.async_client import ENDPOINTS_VARIABLE
from raftkv.client.http import allowed_endpoints
from raftkv.client.http.credentials import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE
from raftkv.client.http.tls import CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE

# Variables that could point a client, a CLI command or a new node at a real cluster, or hold its credentials.
_REAL_CLUSTER_VARIABLES = (
    *("RAFTKV_CONFIG", "RAFTKV_JOIN"),
    *(TOKEN_VARIABLE, TOKEN_FILE_VARIABLE, CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE),
)

# One comma-separated endpoint list per running ``LocalCluster``.
_test_endpoints: set[str] = set()


@contextmanager
def isolate_clients(endpoints: str | None, inherited_env: Mapping[str, str]) -> Iterator[None]:
    """Restrict clients to running ``LocalCluster`` instances. New clients default to ``endpoints``, if given.

    ``inherited_env`` is the environment at the start of the test session. Each of the
    ``_REAL_CLUSTER_VARIABLES`` is unset only if it still has its inherited value, so values set by the tests
    are preserved.
    """
    saved_allowlist = allowed_endpoints.allowlist
    inherited_variables = [
        name
        for name in _REAL_CLUSTER_VARIABLES
        if name in inherited_env and os.environ.get(name) == inherited_env[name]
    ]
    variables_to_unset = (*inherited_variables, ENDPOINTS_VARIABLE, allowed_endpoints.ALLOWLIST_VARIABLE)
    saved_env = {name: os.environ.pop(name, None) for name in variables_to_unset}
    _allow_only_test_endpoints()
    if endpoints is not None:
        os.environ[ENDPOINTS_VARIABLE] = endpoints
    try:
        yield
    finally:
        allowed_endpoints.allowlist = saved_allowlist
        for name, value in saved_env.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        # Clusters may have started or stopped during the block.
        _refresh_allowed_endpoints()


@contextmanager
def suspend_isolation() -> Iterator[None]:
    """Let clients use any endpoint within the block. The test's cluster remains the default."""
    was_isolated = allowed_endpoints.allowlist is not None
    allowed_endpoints.allowlist = None
    os.environ.pop(allowed_endpoints.ALLOWLIST_VARIABLE, None)
    try:
        yield
    finally:
        if was_isolated:
            _allow_only_test_endpoints()


def allow_test_cluster(endpoints: str) -> None:
    _test_endpoints.add(endpoints)
    _refresh_allowed_endpoints()


def disallow_test_cluster(endpoints: str) -> None:
    _test_endpoints.discard(endpoints)
    _refresh_allowed_endpoints()


def _refresh_allowed_endpoints() -> None:
    """Update the allowlist if isolation is active."""
    if allowed_endpoints.allowlist is not None:
        _allow_only_test_endpoints()


def _allow_only_test_endpoints() -> None:
    """Set the allowlist for this process and, through the environment, for its children."""
    allowed_endpoints.allowlist = os.environ[allowed_endpoints.ALLOWLIST_VARIABLE] = ",".join(_test_endpoints)
