"""The *feature level*: one number for the commands that this release's state machine understands.

An older state machine would ignore a command that it doesn't know, and the nodes' states would diverge. So a
new command, or a new meaning of one, raises ``FEATURE_LEVEL`` and is listed in ``FEATURES`` with its level.
It is used only when all members support that level (``server/monitors/housekeeping.py``).
"""

from __future__ import annotations

from collections.abc import Mapping

OLDEST_LEVEL = 1  # assumed for a release that reports none
FEATURE_LEVEL = 8

FEATURES: Mapping[str, int] = {
    "history": 2,
    "transactions": 2,
    "leases": 2,
    "tokens": 2,
    "shards": 4,
    "etcd": 5,
    "costs of writes": 6,  # see ``work.costs_at``
    "costs of deletions": 7,
    "users' shares": 8,  # of tables
}
"""The level that introduced each feature. Features that aren't listed have existed since the first level."""
