"""Client API behind ``raftkv import``. The request formats are unstable, so use that command instead.

The command copies data from etcd by sending a sequence of numbered requests, called parts.
"""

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
        more: Whether the node did only some of the part's work. To continue, send the part again with the
            next number.
    """

    revision: int
    more: bool


class AsyncImportApi(ApiNamespace):
    """Low-level calls for importing from etcd. They require the ``admin`` permission."""

    async def send(self, part: bytes, *, timeout: Duration | None = None) -> ImportProgress:
        """Apply one part of an import. Parts are numbered, so a retry is applied only once.

        Args:
            part: The part in MessagePack.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            The store's revision, and whether the part is complete.

        Raises:
            ImportConflict: The cluster has keys, or another import is running.
        """
        request = Request("POST", "/v1/import", headers=_MSGPACK_HEADERS, body=part)
        return parse_dataclass(ImportProgress, await self._executor.call_json(request, timeout))

    async def requires_credentials(self, *, timeout: Duration | None = None) -> bool:
        """Check through etcd's API whether the cluster requires credentials.

        Args:
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            Whether the responding node requires credentials.

        Raises:
            BadRequest: The cluster doesn't serve etcd's API.
            Unreachable: No node responded in time.
        """
        request = Request("POST", "/v3/auth/status", body=b"{}", accepts_timeout=False)
        try:
            return bool((await self._executor.call_json(request, timeout)).get("enabled"))
        except RaftkvError as error:
            # An error in etcd's format has its cause in "message", for example that the store is sharded.
            if error.status == BadRequest.status and "message" in error.extra:
                raise BadRequest(str(error.extra["message"])) from error
            raise

    async def change_account(
        self, method: str, body: bytes, *, may_exist: bool = False, timeout: Duration | None = None
    ) -> None:
        """Add a user, role or permission through etcd's API, which also accepts hashed passwords.

        Args:
            method: The JSON gateway path of a method in etcd's ``Auth`` service, such as ``user/add``.
            body: The request in JSON.
            may_exist: Whether to succeed if the user or role already exists.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Raises:
            BadRequest: The cluster rejected the change.
            Unreachable: No node confirmed or rejected the change.
        """
        try:
            await self._executor.call(
                Request("POST", f"/v3/auth/{method}", body=body, accepts_timeout=False), timeout
            )
        except RaftkvError as error:
            # Error responses in etcd's format have a "message" field. Connection errors don't.
            message = str(error.extra.get("message", error.detail))

            # With an unknown outcome, an earlier attempt of this call may have created the user or role.
            if (may_exist or error.outcome is Outcome.UNKNOWN) and message.endswith("already exists"):
                return
            is_etcd_error = "message" in error.extra
            is_unavailable = error.status == NoQuorum.status
            is_rejected = is_etcd_error and not is_unavailable
            error_type = BadRequest if is_rejected else Unreachable
            raise error_type(message, outcome=error.outcome) from error
