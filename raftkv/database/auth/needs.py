"""Which permissions an encoded command needs. Pure.

What enters the log is examined, not what a front end says about it. A command that isn't about keys needs an
administrator.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import msgpack

from raftkv.database.auth.permissions import Action
from raftkv.kv.commands.spans import spans_of


class Need(NamedTuple):
    """``action`` on the keys from ``start`` to before ``end`` (None: to the last), or on the keys of a
    ``lease``.
    """

    action: Action
    start: bytes = b""
    end: bytes | None = None
    lease: int = 0


ADMIN = Need(Action.ADMIN)


def needs_of(command: bytes) -> Iterator[Need]:
    """``command``: encoded by ``kv.commands.commands``."""
    try:
        for start, end, reads, writes, lease in spans_of(msgpack.unpackb(command, use_list=True)):
            if lease:
                yield Need(Action.WRITE, lease=lease)
                continue
            if reads:
                yield Need(Action.READ, start, end)
            if writes:
                yield Need(Action.WRITE, start, end)
    except ValueError:
        yield ADMIN
