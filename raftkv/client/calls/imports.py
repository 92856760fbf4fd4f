"""The requests of ``raftkv import``. Their formats may change: use that command, not these calls."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.base.durations import Duration
from raftkv.client.errors import Unreachable
from raftkv.client.http.executor import ApiNamespace
from raftkv.client.requests import Request
from raftkv.client.results import Result, parse_dataclass
from raftkv.errors import BadRequest, NoQuorum, Outcome, RaftkvError

_MSGPACK_HEADERS = {"Content-Type": "application/msgpack", "Accept": "application/json"}


@dataclass(frozen=True, slots=True)
class ImportProgress(Result):
    """The result of sending one part of an import.

    Attributes:
        revision: The revision of the store afterwards.
        more: Whether the part isn't complete yet, and must be sent again.
    """

    revision: int
    more: bool


class AsyncImportApi(ApiNamespace):
    """``client.imports``: the steps of an import from etcd. They need the permission ``admin``."""

    async def send(self, part: bytes, *, timeout: Duration | None = None) -> ImportProgress:
        """Apply one part of an import. Parts are numbered, so a retry is applied only once.

        Args:
            part: The part in MessagePack.
            timeout: The time limit in seconds. None means the client's.

        Returns:
            The store's revision, and whether the part is complete.

        Raises:
            Importing: The cluster has keys, or another import is running.
        """
        request = Request("POST", "/v1/import", headers=_MSGPACK_HEADERS, body=part)
        return parse_dataclass(ImportProgress, await self._executor.call_json(request, timeout))

    async def requires_credentials(self, *, timeout: Duration | None = None) -> bool:
        """Ask whether the cluster requires credentials, as a client of etcd would.

        Args:
            timeout: The time limit in seconds. None means the client's.

        Returns:
            Whether the node that responds requires them.

        Raises:
            Unreachable: No node responded in time.
        """
        request = Request("POST", "/v3/auth/status", body=b"{}", accepts_timeout=False)
        return bool((await self._executor.call_json(request, timeout)).get("enabled"))

    async def change_account(
        self, method: str, body: bytes, *, may_exist: bool = False, timeout: Duration | None = None
    ) -> None:
        """Add a user, role or permission through etcd's API, which also accepts hashed passwords.

        Args:
            method: The method of etcd's ``Auth`` service, as its JSON gateway names it: ``user/add``.
            body: The request in JSON.
            may_exist: Whether it counts as a success that the user or role exists already.
            timeout: The time limit in seconds. None means the client's.

        Raises:
            BadRequest: The cluster has rejected the change.
            Unreachable: No node has made the change or rejected it.
        """
        try:
            await self._executor.call(
                Request("POST", f"/v3/auth/{method}", body=body, accepts_timeout=False), timeout
            )
        except RaftkvError as error:
            failure = str(error.extra.get("message", error.detail))

            # If the outcome is unknown, an earlier attempt may have added it.
            if (may_exist or error.outcome is Outcome.UNKNOWN) and failure.endswith("already exists"):
                return
            is_rejected = "message" in error.extra and error.status != NoQuorum.status
            raise (BadRequest if is_rejected else Unreachable)(failure, outcome=error.outcome) from error
