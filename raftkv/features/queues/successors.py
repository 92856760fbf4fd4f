"""A *successor*: the job that replaces a running job with the same id, once that delivery has ended.

1. ``set_successor`` stores it at ``successors/ID``, and rewrites the running job's claim. That changes the
   claim's mod revision, but not its create revision, which is the delivery's fencing token.
2. A request that ends a delivery is conditional on an unchanged claim. If that fails, it deletes only the
   claim. So every ending looks like the expiry of the worker's lease: the old job waits, but is *superseded*.
3. The same request then tries to replace that job with its successor. If that fails, or the lease has really
   expired, the node that next claims the superseded job does so, instead of delivering it.

Jobs without a successor thus need no larger transactions, and further replacements can't delay an ending.

The new payload can't be written over the running job, because that job's acknowledgement would delete it.
"""

import re
from typing import NamedTuple

from raftkv.protocol.queues import MAX_PRIORITY
from raftkv.state_machine.store.row import Item

_HEADER_RE = re.compile(rb"([0-9]{17}) (-?[0-9]{1,3})\n")


class StoredSuccessor(NamedTuple):
    """A successor, and the ``item`` that stores it. ``position`` is as for a job of priority 0."""

    item: Item
    position: int
    priority: int
    value: bytes

    @staticmethod
    def parse(item: Item) -> StoredSuccessor | None:
        """Parse a value from ``encode_successor``. Return None if it is malformed."""
        header = _HEADER_RE.match(item.value)
        if header is None or abs(priority := int(header[2])) > MAX_PRIORITY:
            return None
        return StoredSuccessor(item, int(header[1]), priority, item.value[header.end() :])


def encode_successor(position: int, priority: int, value: bytes) -> bytes:
    return b"%017d %d\n%b" % (position, priority, value)
