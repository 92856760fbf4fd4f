"""``/v1/erase``: removes all that belongs to a name prefix, with its history (``database/erasure.py``)."""

from dataclasses import replace

from raftkv.api.http.documents import ApiDocument, NonNegativeInt
from raftkv.api.http.parameters import TIMEOUT, WRITE_ERRORS, bytes_param, flag_param
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response
from raftkv.api.http.routes import RouteTable, response_spec
from raftkv.database.erasure import erase_step
from raftkv.errors import UpgradeUnfinished

routes = RouteTable("accounts", served_by="home_cluster")

_PREFIX = bytes_param(
    "prefix", "A tenant, or another prefix that ends with a slash", component="ErasedPrefix"
)
_DRY_RUN = replace(flag_param("dry_run", "Change nothing, and only count"), component="ErasureDryRun")


class EraseResponse(ApiDocument):
    """One step of an erasure. Repeat the request while `more` is true.

    Before the step, the prefix had `keys` keys and lock entries. `has_accounts` says whether it had a user or
    a role. If `waits_for_move` is true, pause before the next step.
    """

    has_accounts: bool
    keys: NonNegativeInt
    deleted: NonNegativeInt
    more: bool
    waits_for_move: bool


@routes.add(
    "POST /v1/erase",
    _PREFIX,
    _DRY_RUN,
    TIMEOUT,
    returns=response_spec("The step was done", EraseResponse),
    errors=(*WRITE_ERRORS, UpgradeUnfinished),
    is_idempotent=True,
)
async def erase(request: Request) -> Response:
    """Do one step of erasing everything whose name begins with `prefix`. This can't be undone.

    It removes the user and the role that are named like the prefix, then the keys, locks, queues and so on,
    and finally their history, with the keys' names. The nodes then clean their files in the background.
    """
    prefix = (request[_PREFIX] or b"").decode(errors="surrogateescape")
    step = await erase_step(request.database, prefix, request.deadline, is_dry_run=request[_DRY_RUN])
    return request.respond(EraseResponse(*step))
