"""Conditional requests (RFC 9110 section 13): a key's entity tag is its ``mod_revision`` in quotes.

A proxy that compresses a response makes its tag weak (``W/"42"``), or adds the coding (``"42-gzip"``). Such a
tag still names the revision, so it matches, even in ``If-RouteMatch`` (decision 1).
"""

from __future__ import annotations

import re

from raftkv.api.http.parameters import MAX_REVISION, flag_param, header_param, integer_param, string_schema
from raftkv.api.http.request import Request
from raftkv.errors import BadRequest, ConditionFailed
from raftkv.state_machine.commands.operations import Condition, ConditionKind

# An entity tag and what separates it from the next one (section 5.6.1: elements of a list may be empty).
_ETAG = re.compile(r'[ \t,]*(?:W/)?"([^"]*)"[ \t]*(?:,[ \t,]*|$)')
_ETAG_REVISION = re.compile(r"([1-9][0-9]{0,17})(-[-a-z]+)?")
_CODINGS = frozenset({"br", "deflate", "gzip", "zstd"})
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
    "if_revision", 0, MAX_REVISION, None, "Like `If-Match`. 0: the key must not exist"
)
IF_ABSENT = flag_param("if_absent", "Like `If-None-Match: *`")
READ_CONDITIONS = (IF_MATCH, IF_NONE_MATCH)
WRITE_CONDITIONS = (*READ_CONDITIONS, IF_REVISION, IF_ABSENT)


def parse_read_condition(request: Request, variant: str) -> Condition | None:
    """Return the condition of a read, or None if it has none.

    ``variant`` follows the revision in the response's entity tag. ``If-None-RouteMatch`` only matches tags of this
    variant, because a cache with another variant doesn't have this response.
    """
    return _require_at_most_one(_parse_conditional_headers(request, variant))


def parse_write_condition(request: Request) -> Condition | None:
    """Return the condition of a write, or None. The entity tags of all variants of the key match."""
    found = _parse_conditional_headers(request, None)
    if (revision := request[IF_REVISION]) is not None:
        found.append(Condition(ConditionKind.REVISION_IN, (revision,)))
    if request[IF_ABSENT]:
        found.append(Condition(ConditionKind.ABSENT))
    return _require_at_most_one(found)


def _require_at_most_one(conditions: list[Condition]) -> Condition | None:
    if len(conditions) > 1:
        raise BadRequest("give one condition: If-Match, If-None-Match, if_revision or if_absent")
    return conditions[0] if conditions else None


def _parse_conditional_headers(request: Request, variant: str | None) -> list[Condition]:
    found = []
    if (tags := request[IF_MATCH]) is not None:
        if tags.strip() == "*":
            found.append(Condition(ConditionKind.EXISTS))
        else:
            found.append(Condition(ConditionKind.REVISION_IN, _parse_etag_revisions(tags, "If-Match")))
    if (tags := request[IF_NONE_MATCH]) is not None:
        if tags.strip() == "*":
            found.append(Condition(ConditionKind.ABSENT))
        else:
            revisions = _parse_etag_revisions(tags, "If-None-Match", variant)
            found.append(Condition(ConditionKind.REVISION_NOT_IN, revisions))
    return found


def _parse_etag_revisions(tags: str, name: str, variant: str | None = None) -> tuple[int, ...]:
    """Return the revisions in a list of entity tags. Tags that name no revision are ignored."""
    revisions = []
    position = 0
    while position < len(tags) or not position:
        match = _ETAG.match(tags, position)
        if match is None:
            raise BadRequest(f'{name} must be * or a list of quoted revisions like "42", got {tags!r}')

        # NB: the pattern rejects 0, which means "absent" in a condition. No entity tag may mean that.
        tag = _ETAG_REVISION.fullmatch(match[1])
        if tag and variant in (None, _strip_content_codings(tag[2] or "")):
            revisions.append(int(tag[1]))
        position = match.end()
    return tuple(revisions)


def _strip_content_codings(suffix: str) -> str:
    """Return the suffix of an entity tag as the node has sent it: ``-json`` for ``-json-gzip``."""
    return "".join(f"-{word}" for word in suffix.split("-") if word and word not in _CODINGS)
