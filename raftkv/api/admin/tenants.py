"""``/v1/tenants``: creates the role, the user and a token for a name prefix (``protocol/tenants.py``)."""

from msgspec import UNSET, UnsetType

from raftkv.api.admin.tokens import CreateTokenResponse, get_token_metadata_fields
from raftkv.api.admin.users import MaxBytes, propagate_accounts_and_respond, require_storage_limit_support
from raftkv.api.http.documents import ApiDocument
from raftkv.api.http.parameters import TIMEOUT, WRITE_ERRORS
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response
from raftkv.api.http.routes import RouteTable, body_spec, response_spec
from raftkv.database.auth.tenants import put_tenant
from raftkv.errors import NotFound, UpgradeUnfinished

routes = RouteTable("accounts", served_by="home_cluster")


class CreateTenantRequest(ApiDocument):
    """A `tenant`, such as `acme/`, and its storage limit. 0 removes the limit, and by default it stays."""

    tenant: str
    max_bytes: MaxBytes | UnsetType = UNSET


class CreateTenantResponse(CreateTokenResponse):
    """A tenant's new token. Unless `credentials_required` is true, nothing is enforced yet."""

    credentials_required: bool


@routes.add(
    "POST /v1/tenants",
    TIMEOUT,
    body=body_spec(CreateTenantRequest),
    returns=response_spec("Created. `token` is shown only now", CreateTenantResponse, status=201),
    errors=(*WRITE_ERRORS, NotFound, UpgradeUnfinished),
)
async def create_tenant(request: Request) -> Response:
    """Create a token for all keys, locks, queues and so on whose names begin with a prefix.

    The first request also creates a role and a user, which are both named like the prefix.
    """
    accounts, deadline = request.database.accounts, request.deadline
    body = await request.parse_body(CreateTenantRequest)
    if body.max_bytes:
        await require_storage_limit_support(request)
    await put_tenant(accounts, body.tenant, None if body.max_bytes is UNSET else body.max_bytes, deadline)
    token, secret = await accounts.create_token(body.tenant, ttl_s=None, description="", deadline=deadline)
    response = CreateTenantResponse(*get_token_metadata_fields(token), secret, accounts.auth_required)
    return await propagate_accounts_and_respond(request, response, status=201)
