"""Types that several parts of the database share."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple, Protocol

# A key takes this much memory, in addition to its name and its row.
KEY_OVERHEAD_BYTES = 150

# A lease takes this much memory, including the set of its keys.
LEASE_OVERHEAD_BYTES = 600


class LeaseState(NamedTuple):
    lease: int
    ttl_ms: int
    remaining_ms: int
    # If this is False, ``remaining_ms`` is as of the leader's last heartbeat.
    is_exact: bool


@dataclass(slots=True)
class Quota:
    """How much the store may hold. The node keeps it up to date (``server/monitors/memory.py``)."""

    limit_bytes: float = inf
    # ``limiting_member`` is the member whose memory determines the limit, or None if ``--quota-bytes`` sets it.
    limiting_member: str | None = None
    # ``overhead_bytes`` counts towards the limit in addition to the keys and rows.
    overhead_bytes: int = 0
    # If this names members, writes that add data must wait for their snapshots, because their logs are full.
    full_log_members: str = ""

    @property
    def increase_hint(self) -> str:
        """How to raise the limit."""
        if self.limiting_member is None:
            return "restart the nodes with a larger --quota-bytes"
        return f"give {self.limiting_member} more memory and restart it"


class StoreStatistics(NamedTuple):
    """The statistics of this node's copy of the store."""

    revision: int
    keys: int
    # This is the size of the keys and rows, as the quota counts them.
    size_bytes: int
    leases: int
    watchers: int


class GroupRpcChannel(Protocol):
    """Carries calls to a group of a sharded store. ``sharding.groups.GroupClient`` gives them types."""

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        """Calls a method. Raises ``RaftkvError``. Another group's results have lists instead of tuples."""
        ...
