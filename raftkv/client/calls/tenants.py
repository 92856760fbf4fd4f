"""Client API for tenants (see docs/operations/security.md). All calls require the ``admin`` permission."""

from collections.abc import Callable
from dataclasses import dataclass

from raftkv.base.durations import Duration
from raftkv.client.callbacks import check_listener, reject_unrun
from raftkv.client.calls.accounts import AccessToken
from raftkv.client.http.executor import ApiNamespace
from raftkv.client.requests import Request, build_json_request, build_query, to_query_flag
from raftkv.client.results import parse_dataclass

_WAIT_FOR_MOVE_S = 0.2


@dataclass(frozen=True, slots=True)
class Erasure:
    """What an erasure has found to remove.

    Attributes:
        keys: The number of keys, including those of queues and other recipes, and the entries of locks.
        has_accounts: Whether a user or a role was named like the prefix.
    """

    keys: int
    has_accounts: bool


class AsyncTenants(ApiNamespace):
    """``client.tenants``: name prefixes, such as ``acme/``, that share a cluster."""

    async def create(
        self, tenant: str, *, max_bytes: int | None = None, timeout: Duration | None = None
    ) -> AccessToken:
        """Create a token for everything whose name begins with ``tenant``, and a role and user if needed.

        Args:
            tenant: A prefix that ends with a slash. It is also the name of the role and the user.
            max_bytes: The storage limit, or 0 for none. None leaves it unchanged.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            A new token with its secret, which can't be read again.

        Raises:
            BadRequest: ``tenant`` is malformed, or overlaps another tenant or the keys of a recipe.
            RaftkvError: If the outcome is unknown, the call isn't retried, but you can repeat it.
        """
        body = {"tenant": tenant, **({} if max_bytes is None else {"max_bytes": max_bytes})}
        request = build_json_request("POST", "/v1/tenants", body, repeatable=False)
        return parse_dataclass(AccessToken, await self._executor.call_json(request, timeout))

    async def erase(
        self,
        prefix: str,
        *,
        dry_run: bool = False,
        on_progress: Callable[[int], object] | None = None,
        timeout: Duration | None = None,
    ) -> Erasure:
        """Erase everything whose name begins with ``prefix``, with its history. This can't be undone.

        The user and the role that are named like the prefix go first. The call waits while shards move.

        Args:
            prefix: A tenant, or another prefix that ends with a slash, such as ``acme/users/17/``.
            dry_run: Whether to change nothing, and only count.
            on_progress: Called after each step with the number of deleted keys. It must not block.
            timeout: The time limit of each step in seconds. Defaults to the client's timeout.

        Returns:
            What the prefix had before the call.

        Raises:
            BadRequest: ``prefix`` is malformed, contains a tenant, or overlaps the keys of a recipe.
            RaftkvError: The erasure may be incomplete. Repeat it.
        """
        check_listener("on_progress", on_progress)
        request = Request("POST", "/v1/erase", build_query(prefix=prefix, dry_run=to_query_flag(dry_run)))
        first_step = None
        while True:
            step = await self._executor.call_json(request, timeout)
            first_step = first_step or step
            if on_progress is not None:
                reject_unrun(on_progress(step["deleted"]))
            if dry_run or not step["more"]:
                return Erasure(first_step["keys"], first_step["has_accounts"])
            if step["waits_for_move"]:
                await self._executor.runtime.sleep(_WAIT_FOR_MOVE_S)
