"""``/v1/tokens``, for administrators. A token is returned once, when it is created."""

from __future__ import annotations

from typing import Any

from aiohttp.web import Response

from raftkv.api.admin.users import ACCOUNT_DELETED, NAME_FIELD, UNCONFIRMED, account_name, changed, deleted
from raftkv.api.http.parameters import READ, TIMEOUT, WRITE_ERRORS, ttl_ms
from raftkv.api.http.request import Request
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.api.http.schema import TTL_FIELD, array, component, number, or_null, record, text
from raftkv.database.auth.account_rows import TOKEN_ID, Token
from raftkv.database.large_requests import TimeSlice
from raftkv.errors import BadRequest, NotFound

routes = Routes("accounts")

_MAX_DESCRIPTION_CHARS = 200
_TOKEN_ID = account_name("id", "TokenId", "The token's id", TOKEN_ID, "is like shop~5f0c1a2b3c4d")
_TOKEN_FIELDS = {
    "id": text(),
    "user": text(),
    "description": text(),
    "created_s": number(),
    "expires_s": or_null(number()),
}
_TOKEN = component("Token", record(_TOKEN_FIELDS))


@routes.add(
    "GET /v1/tokens",
    *READ,
    returns=structured("The tokens", component("Tokens", record({"tokens": array(_TOKEN)}))),
)
async def list_tokens(request: Request) -> Response:
    """List the tokens, without their secrets."""
    await request.refresh()
    tokens = await TimeSlice().collect(map(_token_fields, request.database.accounts.tokens()))
    return request.respond({"tokens": tokens})


@routes.add(
    "POST /v1/tokens",
    TIMEOUT,
    body=fields(
        component(
            "NewToken",
            record(
                {"user": NAME_FIELD},
                {"ttl": TTL_FIELD, "description": text(maxLength=_MAX_DESCRIPTION_CHARS)},
            ),
        )
    ),
    returns=structured(
        "Created. `token` is shown only now",
        component("TokenCreated", record({**_TOKEN_FIELDS, "token": text()}, UNCONFIRMED)),
        status=201,
    ),
    errors=(*WRITE_ERRORS, NotFound),
)
async def create_token(request: Request) -> Response:
    """Create an access token for a user.

    `ttl`: how long it is valid. Default: until it is deleted.
    """
    accounts, body = request.database.accounts, await request.document()
    description = body.get("description", "")
    if len(description) > _MAX_DESCRIPTION_CHARS:
        raise BadRequest(f"a description has at most {_MAX_DESCRIPTION_CHARS} characters")
    token, secret = await accounts.create_token(
        body["user"],
        ttl_s=ttl_ms(body["ttl"]) / 1000 if "ttl" in body else None,
        description=description,
        deadline=request.deadline,
    )
    return await changed(request, {**_token_fields(token), "token": secret}, status=201)


@routes.add(
    "DELETE /v1/tokens/{id}",
    _TOKEN_ID,
    TIMEOUT,
    returns=structured("1, or 0 if it didn't exist", ACCOUNT_DELETED),
    errors=WRITE_ERRORS,
)
async def delete_token(request: Request) -> Response:
    """Delete a token: it can't be used any more."""
    accounts = request.database.accounts
    return await deleted(request, await accounts.delete_token(request[_TOKEN_ID], deadline=request.deadline))


def _token_fields(token: Token) -> dict[str, Any]:
    return {
        "id": token.id,
        "user": token.user,
        "description": token.description,
        "created_s": token.created_s,
        "expires_s": token.expires_s or None,
    }
