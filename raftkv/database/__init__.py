"""The database as its users see it: the one typed layer between front ends and a node.

``Database`` encodes commands, applies idempotency keys, consistency levels and quotas, and turns what the
state machine rejects into typed errors. REST, embedded nodes, locks and elections use it, and nothing below
it. It knows its node only as an interface (``NodeInterface``), so it imports nothing from ``server``.
"""

from raftkv.database.authorized import Database
from raftkv.database.consistency import LINEARIZABLE, Consistency, ReadFreshness
from raftkv.database.database import NodeDatabase
from raftkv.database.locks import AcquireRequest
from raftkv.database.node_interface import NodeInterface, UnprivilegedNode
from raftkv.state_machine.store.store import prefix_end

__all__ = [
    "LINEARIZABLE",
    "AcquireRequest",
    "Consistency",
    "Database",
    "NodeDatabase",
    "NodeInterface",
    "ReadFreshness",
    "UnprivilegedNode",
    "prefix_end",
]
