"""Peers connect in memory here."""

from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
