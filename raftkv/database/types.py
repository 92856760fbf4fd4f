"""Types that several parts of the database share."""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol


class LeaseState(NamedTuple):
    lease: int
    ttl_ms: int
    remaining_ms: int
    is_exact: bool  # else ``remaining_ms`` is as of the leader's last heartbeat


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
