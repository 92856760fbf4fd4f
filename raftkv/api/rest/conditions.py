"""Parsing of conditional requests (RFC 9110 section 13).

A key's ETag is its ``mod_revision`` and the store's id, like ``"42.9f3c"``, because every new cluster counts
revisions from 1. A client may also write ``"42"``, which means that revision of whichever cluster responds.

A proxy that compresses a response may weaken the ETag (``W/"42"``) or append the content coding
(``"42-gzip"``). Such an ETag still identifies the revision, so it matches even in ``If-Match``.

That departs from the RFC, whose strong comparison would give a client behind nginx 412 forever. It is safe
because nodes never send weak ETags, and don't serve ranges of a value.

The store's id is that of its home cluster, so ETags survive sharding and shard moves. A restored, unsharded
cluster has a new id, so earlier ETags no longer match, even for unchanged keys.
"""

import re

from raftkv.api.http.parameters import MAX_REVISION, flag_param, header_param, integer_param, string_schema
from raftkv.api.http.request import Request
from raftkv.errors import BadRequest, ConditionFailed
from raftkv.state_machine.commands.operations import Condition, ConditionKind

# One ETag and the separators around it. Lists may have empty elements (RFC 9110 section 5.6.1).
_ETAG_LIST_ELEMENT = re.compile(r'[ \t,]*(?:W/)?"([^"]*)"[ \t]*(?:,[ \t,]*|$)')
# The text between an ETag's quotes. The suffix may be ``-json-gzip``, for example.
_ETAG_PARTS = re.compile(r"(?P<revision>[1-9][0-9]{0,17})(?:\.(?P<store>[0-9a-f]+))?(?P<suffix>-[-a-z]+)?")
_CONTENT_CODINGS = frozenset({"br", "deflate", "gzip", "zstd"})
# The syntax of the whole header, for the OpenAPI document only.
_ETAG_LIST_PATTERN = '^[ \\t]*(\\*|[ \\t,]*(W/)?"[^"]*"[ \\t]*(,[ \\t,]*(W/)?"[^"]*"[ \\t]*)*)[ \\t]*$'

IF_MATCH = header_param(
    "If-Match",
    "The key must be at one of these revisions. `*`: it must exist",
    string_schema(examples=['"42"'], pattern=_ETAG_LIST_PATTERN),
    (ConditionFailed,),
)
IF_NONE_MATCH = header_param(
    "If-None-Match",
    "The key must not be at any of these revisions. `*`: it must not exist",
    string_schema(examples=["*"], pattern=_ETAG_LIST_PATTERN),
)
IF_REVISION = integer_param(
    "if_revision",
    low=0,
    high=MAX_REVISION,
    default=None,
    description="Like `If-Match`. 0: the key must not exist",
)
IF_ABSENT = flag_param("if_absent", "Like `If-None-Match: *`")
READ_CONDITION_PARAMS = (IF_MATCH, IF_NONE_MATCH)
WRITE_CONDITION_PARAMS = (*READ_CONDITION_PARAMS, IF_REVISION, IF_ABSENT)


def format_etag(request: Request, revision: int, suffix: str = "") -> str:
    """Return the ETag of a key whose ``mod_revision`` is ``revision``.

    ``suffix`` gives each response format its own ETag, so that a browser cache can't confuse them.
    """
    return f'"{revision}.{request.database.sharding.store_id}{suffix}"'


def parse_read_condition(request: Request, etag_suffix: str) -> Condition | None:
    """Return the condition of a read, or None if it has none.

    ``etag_suffix`` identifies the response's format in its ETag. ``If-None-Match`` matches only ETags with
    this suffix, because a cache that holds another format doesn't have this response.
    """
    return _get_single_condition(_parse_conditional_headers(request, etag_suffix))


def parse_write_condition(request: Request) -> Condition | None:
    """Return the condition of a write, or None. ETags match regardless of their format suffix."""
    conditions = _parse_conditional_headers(request, etag_suffix=None)
    if (revision := request[IF_REVISION]) is not None:
        conditions.append(Condition(ConditionKind.REVISION_IN, (revision,)))
    if request[IF_ABSENT]:
        conditions.append(Condition(ConditionKind.ABSENT))
    return _get_single_condition(conditions)


def _get_single_condition(conditions: list[Condition]) -> Condition | None:
    if len(conditions) > 1:
        raise BadRequest("give one condition: If-Match, If-None-Match, if_revision or if_absent")
    return conditions[0] if conditions else None


def _parse_conditional_headers(request: Request, etag_suffix: str | None) -> list[Condition]:
    """Return a condition for each conditional header. An ``etag_suffix`` of None matches any format."""
    conditions = []
    if (etags := request[IF_MATCH]) is not None:
        if etags.strip() == "*":
            conditions.append(Condition(ConditionKind.EXISTS))
        else:
            revisions = _parse_etag_revisions(etags, "If-Match", request.database.sharding.store_id)
            conditions.append(Condition(ConditionKind.REVISION_IN, revisions))
    if (etags := request[IF_NONE_MATCH]) is not None:
        if etags.strip() == "*":
            conditions.append(Condition(ConditionKind.ABSENT))
        else:
            revisions = _parse_etag_revisions(
                etags, "If-None-Match", request.database.sharding.store_id, etag_suffix
            )
            conditions.append(Condition(ConditionKind.REVISION_NOT_IN, revisions))
    return conditions


def _parse_etag_revisions(
    etags: str, header_name: str, store_id: str, etag_suffix: str | None = None
) -> tuple[int, ...]:
    """Return the revisions in a list of ETags, ignoring ETags that contain no revision of ``store_id``.

    Unless ``etag_suffix`` is None, ETags with a different suffix are ignored too.
    """
    revisions = []
    position = 0
    # Run at least once, so that an empty header is rejected.
    while position < len(etags) or position == 0:
        etag_match = _ETAG_LIST_ELEMENT.match(etags, position)
        if etag_match is None:
            raise BadRequest(
                f'{header_name} must be * or a list of ETags or quoted revisions like "42", got {etags!r}'
            )

        # ``_ETAG_PARTS`` doesn't match "0", because revision 0 in a condition would match an absent key.
        parts = _ETAG_PARTS.fullmatch(etag_match[1])
        if parts is not None and parts["store"] in (None, store_id):
            format_suffix = _strip_content_codings(parts["suffix"] or "")
            if etag_suffix is None or format_suffix == etag_suffix:
                revisions.append(int(parts["revision"]))
        position = etag_match.end()
    return tuple(revisions)


def _strip_content_codings(suffix: str) -> str:
    """Remove the content codings that proxies add to an ETag suffix: ``-json-gzip`` becomes ``-json``."""
    return "".join(f"-{word}" for word in suffix.split("-") if word and word not in _CONTENT_CODINGS)
