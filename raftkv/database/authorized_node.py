"""A node as one user may use it: which permission each operation of ``Service`` needs."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Any

from raftkv.base.metrics import NodeHistograms
from raftkv.consensus.types import Change, Index, NodeId, Term
from raftkv.database.auth.sessions import Session
from raftkv.database.node_interface import Backup, Service
from raftkv.replica.interfaces import PeerView


class UserService:
    """See ``Service``."""

    def __init__(self, service: Service, session: Session) -> None:
        self._all = service
        self._session = session

    # -- for administrators --------------------------------------------------------------------------------

    def propose(self, command: bytes, deadline: float) -> Awaitable[Any]:
        self._session.require_admin()
        return self._all.propose(command, deadline)

    def backup(self) -> Backup:
        self._session.require_admin()
        return self._all.backup()

    def take_snapshot(self, deadline: float) -> Awaitable[dict[str, Any]]:
        self._session.require_admin()
        return self._all.take_snapshot(deadline)

    def transfer(self, target: NodeId | None, deadline: float) -> Awaitable[tuple[NodeId, Term]]:
        self._session.require_admin()
        return self._all.transfer(target, deadline)

    def change_members(self, change: Change, *, force: bool, deadline: float) -> Awaitable[Index]:
        self._session.require_admin()
        return self._all.change_members(change, force=force, deadline=deadline)

    # -- for users with any role: the state of the cluster -------------------------------------------------

    @property
    def histograms(self) -> NodeHistograms:
        self._session.require_role()
        return self._all.histograms

    def status(self) -> dict[str, Any]:
        self._session.require_role()
        return self._all.status()

    def brief_status(self) -> dict[str, Any]:
        self._session.require_role()
        return self._all.brief_status()

    def peers(self) -> Sequence[PeerView]:
        self._session.require_role()
        return self._all.peers()

    def members(self) -> dict[str, Any]:
        self._session.require_role()
        return self._all.members()

    # -- open to every user: what each response says anyway, and waiting -----------------------------------

    @property
    def node_id(self) -> NodeId:
        return self._all.node_id

    @property
    def cluster_id(self) -> str:
        return self._all.cluster_id

    @property
    def previous_cluster_ids(self) -> Sequence[str]:
        return self._all.previous_cluster_ids

    @property
    def leader(self) -> NodeId | None:
        return self._all.leader

    @property
    def term(self) -> int:
        return self._all.term

    @property
    def is_log_stuck(self) -> bool:
        return self._all.is_log_stuck

    @property
    def stopping(self) -> bool:
        return self._all.stopping

    def client_url(self, node: NodeId) -> str | None:
        return self._all.client_url(node)

    def barrier(self, deadline: float, *, by_lease: bool = False) -> Awaitable[None]:
        return self._all.barrier(deadline, by_lease=by_lease)

    def reached(self, revision: int, deadline: float) -> Awaitable[None]:
        return self._all.reached(revision, deadline)

    def require(self, feature: str, deadline: float) -> Awaitable[None]:
        return self._all.require(feature, deadline)

    def staleness_ms(self) -> float | None:
        return self._all.staleness_ms()

    def confirmed_age_ms(self) -> float | None:
        return self._all.confirmed_age_ms()

    def cluster_time(self) -> tuple[int, bool]:
        return self._all.cluster_time()
