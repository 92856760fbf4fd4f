"""Client API for tenants (see docs/operations/security.md). All calls require the ``admin`` permission."""

from raftkv.base.durations import Duration
from raftkv.client.calls.accounts import AccessToken
from raftkv.client.http.executor import ApiNamespace
from raftkv.client.requests import build_json_request
from raftkv.client.results import parse_dataclass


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
