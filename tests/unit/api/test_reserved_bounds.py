"""Tests for how errors and audit records name a range that starts or ends at a reserved key."""

from itertools import product
from pathlib import Path

import msgspec
import pytest

from raftkv.database.auth.permissions import Action, format_permission
from raftkv.database.history.point_in_time import NOW, PointInTime
from raftkv.database.history.reading import KeyStatesPageQuery
from raftkv.state_machine.store.locks import ELECTION, LOCK, SERVICE
from raftkv.state_machine.store.row import ACCOUNTS_PREFIX, FIRST_CLIENT_KEY
from tests.support.api.accounts import create_accounts
from tests.support.api.history import HistoryStore
from tests.support.virtual_time import MemoryLoop

RESERVED = [
    b"",
    b"\0",
    ACCOUNTS_PREFIX,
    LOCK,
    LOCK + b"a\0",
    LOCK + b"a\1",
    ELECTION + b"\0",
    SERVICE + b"\xff\0x",
]
BOUNDS = [*RESERVED, FIRST_CLIENT_KEY, FIRST_CLIENT_KEY + b"\0", b"a", b"\xff"]


def test_formatted_permission_never_contains_reserved_prefix() -> None:
    for start, end in product(BOUNDS, [*BOUNDS, None]):
        text = format_permission([Action.READ], start, end)
        assert not any(prefix.decode() in text for prefix in (ACCOUNTS_PREFIX, LOCK, ELECTION, SERVICE))


@pytest.mark.parametrize("is_sharded", [False, True])
def test_unauthorized_history_query_ending_at_reserved_key_returns_403(
    loop: MemoryLoop, tmp_path: Path, is_sharded: bool
) -> None:
    store = HistoryStore(loop, tmp_path, is_sharded=is_sharded)
    reader = create_accounts(store.nodes[0]).headers["reader"]
    del store.nodes[1:]
    for end, moment in product(RESERVED, (NOW, PointInTime(revision=1))):
        body = msgspec.msgpack.encode(KeyStatesPageQuery(b"a", end, (moment,), 5, False, False))
        denied = store.request("POST /v1/history/part", body, reader)
        assert (denied.status, denied.json["permission"]) == (403, "read:a..a")
        assert store.request("POST /v1/history/part", body).status in (200, 400, 410)
    store.close()
