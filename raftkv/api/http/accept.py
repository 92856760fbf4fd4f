"""Content negotiation: parses the ``Accept`` header and picks a response format (RFC 9110 section 12.5.1).

Malformed parts are tolerated. Java's default header, for example, has ``*`` instead of ``*/*``.
"""

import re
from functools import lru_cache
from typing import NamedTuple

from multidict import MultiMapping

# Quoted parameter values are removed before splitting, because they may contain separators.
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
        if self.name == "*/*":
            return 1
        return 0


class _MediaTypeRank(NamedTuple):
    """The sort key of an offered media type. The highest rank wins."""

    weight: float
    specificity: int = 0
    # The matching range's position in the header, negated so that the earlier range wins a tie.
    negated_position: int = 0


_UNMENTIONED_RANK = _MediaTypeRank(weight=0.0)
# A client refuses a type with ``q=0``, which is worse than not mentioning it.
_REFUSED_RANK = _MediaTypeRank(weight=-1.0)


def get_accept_header(headers: MultiMapping[str]) -> str:
    """Return all ``Accept`` header lines joined by commas, or ``*/*`` if the header is missing."""
    lines = headers.getall("Accept", ())
    if len(lines) == 1:
        return lines[0]
    return ", ".join(lines) or "*/*"


@lru_cache(maxsize=128)
def parse_media_ranges(accept: str) -> tuple[MediaRange, ...]:
    """Parse an ``Accept`` header into media ranges, preserving their order."""
    ranges = []
    for element in _QUOTED_STRING.sub("", accept).lower().split(","):
        name, *parameters = (part.strip() for part in element.split(";"))
        weight = 1.0
        for parameter in parameters:
            if match := _WEIGHT.fullmatch(parameter):
                weight = min(float(match[1]), 1.0)
                break
        if name:
            ranges.append(MediaRange("*/*" if name == "*" else name, weight))
    return tuple(ranges)


@lru_cache(maxsize=128)
def get_preferred_media_types(accept: str) -> tuple[str, ...]:
    """Return the media types and ranges with the highest weight.

    ``application/problem+json``, the type of error responses, is ignored, because clients generated from an
    OpenAPI document list it alongside the other types.
    """
    ranges = [
        media_range
        for media_range in parse_media_ranges(accept)
        if media_range.weight and media_range.name != _PROBLEM_JSON
    ]
    highest_weight = max((media_range.weight for media_range in ranges), default=0.0)
    return tuple(media_range.name for media_range in ranges if media_range.weight == highest_weight)


@lru_cache(maxsize=128)
def negotiate_media_type(offers: tuple[str, ...], accept: str) -> str:
    """Return the offered media type that the client prefers.

    Offers are ranked by weight, then by how specifically the header names them, then by their order in the
    header, and last by their order in ``offers``.
    """
    ranges = parse_media_ranges(accept)

    def rank(offer: str) -> _MediaTypeRank:
        matching_ranges = [media_range for media_range in ranges if media_range.match_specificity(offer)]
        if not matching_ranges:
            return _UNMENTIONED_RANK
        best_range = max(matching_ranges, key=lambda media_range: media_range.match_specificity(offer))
        if best_range.weight == 0:
            return _REFUSED_RANK
        return _MediaTypeRank(
            best_range.weight, best_range.match_specificity(offer), -ranges.index(best_range)
        )

    return max(offers, key=rank)
