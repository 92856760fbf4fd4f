"""``/v1/tokens``, for administrators. A token is returned once, when it is created."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from raftkv.api.admin.users import AccountChange, AccountDeleted, AccountName, account_name, changed, deleted
from raftkv.api.http.documents import Document, Natural, Ttl
from raftkv.api.http.parameters import READ, TIMEOUT, WRITE_ERRORS, ttl_ms
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.database.auth import account_rows
from raftkv.database.auth.account_rows import TOKEN_ID_PATTERN
from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import NotFound

routes = Routes("accounts", served_by="home_cluster")

_MAX_DESCRIPTION_CHARS = 200
_TOKEN_ID = account_name("id", "TokenId", "The token's id", TOKEN_ID_PATTERN, "is like shop~5f0c1a2b3c4d")


class NewToken(Document):
    """A request for an access token for `user`. Without `ttl`, the token is valid until it is deleted."""

    user: AccountName
    ttl: Ttl | UnsetType = UNSET
    description: Annotated[str, Meta(max_length=_MAX_DESCRIPTION_CHARS)] = ""


class Token(AccountChange):
    """An access token, without its secret. Times are in seconds since 1970."""

    id: str
    user: str
    description: str
    created_s: Natural
    expires_s: Natural | None


class TokenCreated(Token):
    """A new access token. The secret in `token` is never shown again. Times are in seconds since 1970."""

    token: str


class Tokens(Document):
    """The list of access tokens."""

    tokens: list[Token]


@routes.add("GET /v1/tokens", *READ, returns=structured("The tokens", Tokens))
async def list_tokens(request: Request) -> Response:
    """List the tokens, without their secrets."""
    await request.refresh()
    tokens = await TimeSlicer().collect(
        Token(*_shown(each)) for each in request.database.accounts.iter_tokens()
    )
    return request.respond(Tokens(tokens))


@routes.add(
    "POST /v1/tokens",
    TIMEOUT,
    body=fields(NewToken),
    returns=structured("Created. `token` is shown only now", TokenCreated, status=201),
    errors=(*WRITE_ERRORS, NotFound),
)
async def create_token(request: Request) -> Response:
    """Create an access token for a user.

    `ttl` is how long the token is valid. By default, it is valid until it is deleted.
    """
    body = await request.document(NewToken)
    token, secret = await request.database.accounts.create_token(
        body.user,
        ttl_s=None if body.ttl is UNSET else ttl_ms(body.ttl) / 1000,
        description=body.description,
        deadline=request.deadline,
    )
    return await changed(request, TokenCreated(*_shown(token), secret), status=201)


@routes.add(
    "DELETE /v1/tokens/{id}",
    _TOKEN_ID,
    TIMEOUT,
    returns=structured("`deleted` is 1, or 0 if the token didn't exist", AccountDeleted),
    errors=WRITE_ERRORS,
)
async def delete_token(request: Request) -> Response:
    """Delete a token: it can't be used any more."""
    accounts = request.database.accounts
    return await deleted(request, await accounts.delete_token(request[_TOKEN_ID], deadline=request.deadline))


def _shown(token: account_rows.Token) -> tuple[str, str, str, int, int | None]:
    """Return the fields of a ``Token``, in their order."""
    return token.id, token.user, token.description, token.created_s, token.expires_s or None
