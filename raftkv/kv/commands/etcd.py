"""The commands of etcd's API: ``[Opcode.ETCD, [Step, ...]]``. The numbers are stored in logs."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Any

import msgpack

from raftkv.kv.commands.commands import Opcode


class EtcdStep(IntEnum):
    # Operations on keys: see ``txn``.
    PUT = 1  # [1, key, value | nil, lease | nil, with_previous]; nil: as it is
    DELETE = 2  # [2, start, end | nil, with_previous, limit]; limit 0: all keys, or none
    RANGE = 3  # [3, *ranges.Query]
    TXN = 4  # [4, [compare ...], [operation ...], [operation ...]]; compares as in ``kv.commands.compare``
    # Others: see ``execution``.
    START = 5  # [5]: an empty store of etcd is at revision 1, not 0
    GRANT = 6  # [6, lease, ttl_ms], with any id of 64 bits
    ALARM = 7  # [7, member, kind, is_raised]
    LOGIN = 8  # [8, digest of the token, user, digest of the stored password]
    IMPORT = 9  # [9, id, number, importing.Part, ...]


Operation = Sequence[Any]
"""``[Step, ...]``"""

_pack = msgpack.Packer().pack


def encode(operation: Operation) -> bytes:
    return bytes(_pack((Opcode.ETCD, operation)))
