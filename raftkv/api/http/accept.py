"""The response formats that a client accepts: its ``Accept`` header (RFC 9110 section 12.5.1).

Malformed parts are ignored. Java's default header, for example, has ``*`` instead of ``*/*``.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple

from multidict import MultiMapping

# This matches a parameter's quoted value, which may contain separators.
_QUOTED_STRING = re.compile(r'"[^"]*"')
_WEIGHT = re.compile(r"q[ \t]*=[ \t]*([0-9]{1,9}\.?[0-9]{0,9}|\.[0-9]{1,9})")
_PROBLEM_JSON = "application/problem+json"


class MediaRange(NamedTuple):
    """An element of an ``Accept`` header.

    ``name`` is a media type, ``type/*`` or ``*/*``, in lower case. ``weight`` is its q-value, from 0 to 1.
    """

    name: str
    weight: float

    def match_specificity(self, media_type: str) -> int:
        """Return how specifically this range matches ``media_type``, or 0 if it doesn't match."""
        if self.name == media_type:
            return 3
        if self.name == f"{media_type.partition('/')[0]}/*":
            return 2
        return int(self.name == "*/*")


def get_accept_header(headers: MultiMapping[str]) -> str:
    """Return all lines of the ``Accept`` header, joined. Without the header, all types are accepted."""
    lines = headers.getall("Accept", ())
    return lines[0] if len(lines) == 1 else ", ".join(lines) or "*/*"


@lru_cache(maxsize=128)
def parse_media_ranges(accept: str) -> tuple[MediaRange, ...]:
    """The media ranges in an ``Accept`` header, in their order."""
    found = []
    for element in _QUOTED_STRING.sub("", accept).lower().split(","):
        name, *parameters = (part.strip() for part in element.split(";"))
        weights = (match for each in parameters if (match := _WEIGHT.fullmatch(each)))
        weight = next((min(float(match[1]), 1.0) for match in weights), 1.0)
        if name:
            found.append(MediaRange("*/*" if name == "*" else name, weight))
    return tuple(found)


@lru_cache(maxsize=128)
def preferred_types(accept: str) -> tuple[str, ...]:
    """Return the types and ranges with the highest weight.

    The media type of errors is ignored, because clients that are generated from an OpenAPI document name it
    in addition to the others.
    """
    ranges = [each for each in parse_media_ranges(accept) if each.weight and each.name != _PROBLEM_JSON]
    highest = max((each.weight for each in ranges), default=0.0)
    return tuple(each.name for each in ranges if each.weight == highest)


@lru_cache(maxsize=128)
def negotiate_media_type(offers: tuple[str, ...], accept: str) -> str:
    """Return the offered media type that the client prefers.

    Offers are ranked by weight, then by how specifically the header names them, then by their order in the
    header, and last by their order in ``offers``.
    """
    ranges = parse_media_ranges(accept)

    def rank(offer: str) -> tuple[float, int, int]:
        matches = [(each.match_specificity(offer), -place) for place, each in enumerate(ranges)]
        closest, place = max(matches, default=(0, 0))
        if not closest:
            return 0.0, 0, 0
        weight = ranges[-place].weight

        # An offer with the weight 0 is rejected by the client, and comes last.
        return (weight, closest, place) if weight else (-1.0, 0, 0)

    return max(offers, key=rank)
