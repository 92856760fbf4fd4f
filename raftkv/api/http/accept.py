"""The response formats that a client accepts: its ``Accept`` header (RFC 9110 section 12.5.1).

Malformed parts are ignored. Java's default header, for example, has ``*`` instead of ``*/*``.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple

from multidict import MultiMapping

_QUOTED = re.compile(r'"[^"]*"')  # a parameter's value, which may contain separators
_WEIGHT = re.compile(r"q[ \t]*=[ \t]*([0-9]{1,9}\.?[0-9]{0,9}|\.[0-9]{1,9})")
_PROBLEM_JSON = "application/problem+json"


class MediaRange(NamedTuple):
    """``name``: a media type, ``type/*`` or ``*/*``, in lower case. ``weight``: its q-value, from 0 to 1."""

    name: str
    weight: float

    def specificity(self, media_type: str) -> int:
        """How specifically this matches ``media_type``; 0: it doesn't."""
        if self.name == media_type:
            return 3
        if self.name == f"{media_type.partition('/')[0]}/*":
            return 2
        return int(self.name == "*/*")


def accept_of(headers: MultiMapping[str]) -> str:
    """All lines of the header, joined. Without any, all types are accepted."""
    lines = headers.getall("Accept", ())
    return lines[0] if len(lines) == 1 else ", ".join(lines) or "*/*"


@lru_cache(maxsize=128)
def media_ranges(accept: str) -> tuple[MediaRange, ...]:
    """The media ranges in an ``Accept`` header, in their order."""
    found = []
    for element in _QUOTED.sub("", accept).lower().split(","):
        name, *parameters = (part.strip() for part in element.split(";"))
        weights = (match for each in parameters if (match := _WEIGHT.fullmatch(each)))
        weight = next((min(float(match[1]), 1.0) for match in weights), 1.0)
        if name:
            found.append(MediaRange("*/*" if name == "*" else name, weight))
    return tuple(found)


@lru_cache(maxsize=128)
def favourites(accept: str) -> tuple[str, ...]:
    """The types and ranges with the highest weight. The type of errors is ignored: clients that are generated
    from an OpenAPI document name it in addition to the others.
    """
    ranges = [each for each in media_ranges(accept) if each.weight and each.name != _PROBLEM_JSON]
    highest = max((each.weight for each in ranges), default=0.0)
    return tuple(each.name for each in ranges if each.weight == highest)


@lru_cache(maxsize=128)
def best_of(offers: tuple[str, ...], accept: str) -> str:
    """The one of ``offers`` that a client prefers: by weight, then by how specifically it names them, then by
    their order in the header, then in ``offers``.
    """
    ranges = media_ranges(accept)

    def rank(offer: str) -> tuple[float, int, int]:
        matches = [(each.specificity(offer), -place) for place, each in enumerate(ranges)]
        closest, place = max(matches, default=(0, 0))
        if not closest:
            return 0.0, 0, 0
        weight = ranges[-place].weight
        return (weight, closest, place) if weight else (-1.0, 0, 0)  # rejected ones come last

    return max(offers, key=rank)
