"""Types that several parts of the database share."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple, Protocol

KEY_BYTES = 150  # the memory of a key, in addition to its name and its row
LEASE_BYTES = 600  # with the set of its keys


class LeaseState(NamedTuple):
    lease: int
    ttl_ms: int
    remaining_ms: int
    is_exact: bool  # else ``remaining_ms`` is as of the leader's last heartbeat


@dataclass(slots=True)
class Quota:
    """How much the store may hold. The node keeps it up to date (``server/monitors/memory.py``)."""

    limit_bytes: float = inf
    member: str | None = None  # the limit follows from this member's memory; None: from ``--quota-bytes``
    overhead_bytes: int = 0  # what counts in addition to the keys and rows
    is_log_full: bool = False  # writes that add data must wait until a member has finished its snapshot

    @property
    def advice(self) -> str:
        """How to raise the limit."""
        if self.member is None:
            return "restart the nodes with a larger --quota-bytes"
        return f"restart {self.member}, the member with the least memory, with more of it"


class Statistics(NamedTuple):
    """Of this node's copy."""

    revision: int
    keys: int
    size_bytes: int  # of keys and rows, as the quota counts them
    leases: int
    watchers: int


class GroupApi(Protocol):
    """A group of a sharded store. The methods are those of ``sharding.groups.OwnGroup``."""

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        """The result has lists instead of tuples if the group is another one. Raises ``RaftkvError``."""
        ...
