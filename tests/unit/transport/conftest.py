"""Fixtures that connect peers in memory for the transport tests."""

from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
