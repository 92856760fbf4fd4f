"""A sample of a snapshot's contents, with etcd's state. ``records.py`` has the rules for samples."""

from typing import Any

import msgpack

from raftkv.state_machine.commands.results import BatchResult, pack_result
from raftkv.state_machine.engine.etcd.state import ImportPhase, ImportState
from raftkv.state_machine.engine.snapshot import StateExporter, StateRestorer
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.engine.timeline import ClockRewind, Timeline
from raftkv.state_machine.idempotency.numbered_keys import ClientSessionRecord
from raftkv.state_machine.idempotency.revealed_keys import hash_key
from raftkv.state_machine.idempotency.stored_result import FINGERPRINT_BYTES, StoredResult
from raftkv.state_machine.store.history import ChangeHistory
from raftkv.state_machine.store.lease import Lease, LeaseKind
from raftkv.state_machine.store.row import pack_row
from tools.release_samples.commands import RESULTS

_FINGERPRINT = bytes(range(FINGERPRINT_BYTES))
_OLD_ROW = pack_row(b"old", create_revision=2, mod_revision=20, version=3, content_type=None)
_ROW = pack_row(b"new", create_revision=2, mod_revision=28, version=4, content_type="text/plain", lease=11)
_RESULT = StoredResult(time_ms=500, fingerprint_and_shards=_FINGERPRINT, result=pack_result(RESULTS["put"]))
_BATCH_RESULT = BatchResult(results=(RESULTS["get"],), revision=9)

CONTENTS: dict[str, Any] = {
    "feature_level": 1,
    "revision": 30,
    "time_ms": 1_000,
    "wall_offset_ms": 0,
    "last_outage_at_ms": 0,
    "compacted_revision": 25,
    "restored_revision": 19,
    "checksum": 12_345,
    "next_lease_id": 17,
    "timeline": Timeline(
        start_after_revision=21,
        history_start_ms=2_000,
        is_start_time_unknown=True,
        compacted_revision=22,
        purged_revision=23,
        last_entry_history_ms=9_000,
        last_entry_cluster_ms=900,
        forward_jump_at_ms=8_000,
        lagging_since_cluster_ms=800,
        rewinds=(ClockRewind(at_ms=7_000, amount_ms=3_000, forward_jump_at_ms=6_000),),
    ),
    "import": ImportState(
        id=77,
        phase=ImportPhase.FINISHED,
        last_part_number=4,
        last_part_at_ms=700,
        revision=24,
        history_change_count=5,
        history_bytes=600,
    ),
    "alarms": [(7, 2)],
    # The sections have different lengths, because the header stores these by position too.
    "node_sessions": [[f"n{number}", 2, 8, (9).to_bytes(8, "little")] for number in range(6)],
    "leases": {
        11 + number: Lease(
            ttl_ms=6_000,
            expires_at_ms=6_500,
            kind=LeaseKind.EXPLICIT if number else LeaseKind.OTHER_TTL,
            user=user,
        )
        for number, user in enumerate(["ada", "", "bob", "eve", "joe"])
    },
    "idempotency_keys": {
        "unsharded": _RESULT,
        "in one shard": StoredResult.for_command(500, _FINGERPRINT, 7, _RESULT.result),
        "sharded batch": StoredResult.for_batch(500, _FINGERPRINT, 7, _BATCH_RESULT),
    },
    "client_sessions": [
        ClientSessionRecord(client=client, last_used_at_ms=600, low_watermark=8, results=((9, _RESULT),))
        for client in "abcd"
    ],
    # Blocks of changes, each with its start time. The first block has none.
    "history": [
        (0, [(28, b"key", _OLD_ROW, _ROW)]),
        (400, [(29, b"deleted", _OLD_ROW, None), (30, b"key", _ROW, None)]),
    ],
    "rows": {b"key%d" % number: _ROW for number in range(7)},
}

_KEY_HASHES = hash_key(b"key") + hash_key(b"other")
_READ = StoredResult.for_command(500, _FINGERPRINT, 7, pack_result(RESULTS["get"]))
_HASHED_READ = _READ.with_key_hashes(_KEY_HASHES)
_HASHED_BATCH = StoredResult.for_batch(500, _FINGERPRINT, 7, _BATCH_RESULT).with_key_hashes(_KEY_HASHES)

LEVEL_2_CONTENTS: dict[str, Any] = {
    **CONTENTS,
    "feature_level": 2,
    "leases": {
        11 + number: Lease(ttl_ms=6_000, expires_at_ms=6_500, kind=LeaseKind.KEY_TTL, user=user)
        for number, user in enumerate(["ada", ""])
    },
    "idempotency_keys": {
        "read": _HASHED_READ,
        "sharded batch": _HASHED_BATCH,
        "purged read": _HASHED_READ.without_values(),
        "purged sharded batch": _HASHED_BATCH.without_values(),
        "purged txn": _RESULT._replace(result=pack_result(RESULTS["txn"])).without_values(),
    },
    "client_sessions": [
        ClientSessionRecord(client="a", last_used_at_ms=600, low_watermark=8, results=((9, _HASHED_READ),))
    ],
}

LEVEL_3_CONTENTS: dict[str, Any] = {
    **LEVEL_2_CONTENTS,
    "feature_level": 3,
    "wall_offset_ms": 40_000,
    "last_outage_at_ms": 950,
    # A long outage moves the end of a key's TTL to before the cluster's first entry.
    "leases": {
        11 + number: Lease(ttl_ms=6_000, expires_at_ms=at_ms, kind=LeaseKind.KEY_TTL, user="ada")
        for number, at_ms in enumerate([6_500, -30_000])
    },
}


def encode(contents: dict[str, Any]) -> bytes:
    """Export a state with these contents, and return the list of its chunks."""
    state = MachineState()
    store = state.store
    state.feature_level = contents["feature_level"]
    store.revision = contents["revision"]
    store.restored_revision = contents["restored_revision"]
    store.history = ChangeHistory(contents["compacted_revision"], contents["checksum"])
    state.time_ms = contents["time_ms"]
    state.wall_offset_ms = contents["wall_offset_ms"]
    state.last_outage_at_ms = contents["last_outage_at_ms"]
    state.timeline = contents["timeline"]
    state.etcd.last_import = contents["import"]
    state.etcd.alarms = contents["alarms"]
    for row in contents["node_sessions"]:
        state.applied_batches.restore_row(row)
    state.leases.next_id = contents["next_lease_id"]
    for lease_id, lease in contents["leases"].items():
        state.leases.add(lease_id, lease)
    for key, result in contents["idempotency_keys"].items():
        state.idempotency_keys.add(key, result)
    for session in contents["client_sessions"]:
        state.client_sessions.restore_session(session)
    for start_ms, changes in contents["history"]:
        store.history.import_changes(changes, start_ms)
    store.load_sorted_rows(list(contents["rows"]), list(contents["rows"].values()))
    return bytes(msgpack.packb(list(filter(None, StateExporter(state)))))


def decode(data: bytes) -> dict[str, Any]:
    restorer = StateRestorer(lambda state: state)
    for chunk in msgpack.unpackb(data):
        restorer.feed(chunk)
    state = restorer.finish()
    store = state.store
    return {
        "feature_level": state.feature_level,
        "revision": store.revision,
        "time_ms": state.time_ms,
        "wall_offset_ms": state.wall_offset_ms,
        "last_outage_at_ms": state.last_outage_at_ms,
        "compacted_revision": store.history.compacted_revision,
        "restored_revision": store.restored_revision,
        "checksum": state.checksum,
        "next_lease_id": state.leases.next_id,
        "timeline": state.timeline,
        "import": state.etcd.last_import,
        "alarms": state.etcd.alarms,
        "node_sessions": state.applied_batches.export_rows(),
        "leases": dict(state.leases.iter_snapshot()),
        "idempotency_keys": dict(state.idempotency_keys.export_results()),
        "client_sessions": list(state.client_sessions.export_sessions()),
        "history": list(store.history.export_blocks()),
        "rows": dict(store.iter_rows(b"", None)),
    }
