"""A process-wide endpoint allowlist that keeps tests away from real clusters.

``raftkv.testing.isolation`` sets the list, and passes it to child processes in an environment variable.
"""

import os

from raftkv.client.http.transport import BadEndpoint

ALLOWLIST_VARIABLE = "RAFTKV_TEST_ENDPOINTS"

# The comma-separated allowlist. Outside of tests it is None, which allows all endpoints.
allowlist = os.environ.get(ALLOWLIST_VARIABLE)


def is_allowed(endpoint: str) -> bool:
    return allowlist is None or endpoint in allowlist.split(",")


def check_allowed(endpoint: str) -> None:
    """Raise ``BadEndpoint`` unless ``endpoint`` is allowed."""
    if not is_allowed(endpoint):
        raise BadEndpoint(
            "nothing was sent, because a test with raftkv's fixtures may only use its own clusters. Give "
            "this client the fixture raftkv_endpoints. If it is created on import, set 'raftkv_isolation = "
            "session' in pytest's configuration. To allow other endpoints, mark the test "
            "raftkv_not_isolated. With Django's 'manage.py test', use raftkv.contrib.django.client, and "
            "wrap objects that are created on import in SimpleLazyObject"
        )
