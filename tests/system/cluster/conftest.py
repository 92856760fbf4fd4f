"""Tests that need a stable leader, or a timeout not to expire, belong in tests/unit/cluster."""

from tests.support.long_timeouts import long_node_timeouts  # noqa: F401
