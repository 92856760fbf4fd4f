"""``Position``, with which the later reads of a transaction do without a quorum.

A node sends a position only if its store isn't sharded, and its cluster has ``TRANSACTION_READS_LEVEL``. So
the header also tells a client that all members accept ``min_position``, and the condition ``revisions_hash``.
"""

import re
from typing import NamedTuple

POSITION_HEADER = "Raftkv-Position"
POSITION_PARAM = "min_position"
POSITION_PATTERN = re.compile(r"([0-9]{1,19})\.([0-9]{1,19})")


class Position(NamedTuple):
    """The state that a read has seen.

    The revision alone isn't enough: an entry may end TTLs without making one, as when it counts an outage.
    Nor is the index, because a read may see a part of the next entry.
    """

    # The read has seen no whole log entry after this one.
    log_index: int
    revision: int

    def __str__(self) -> str:
        return f"{self.log_index}.{self.revision}"

    @staticmethod
    def parse(text: str) -> Position | None:
        """Return None if the text isn't a position."""
        match = POSITION_PATTERN.fullmatch(text)
        return match and Position(int(match[1]), int(match[2]))
