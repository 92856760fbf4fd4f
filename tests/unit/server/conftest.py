"""Fixtures that make the server tests run their nodes in memory."""

from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
