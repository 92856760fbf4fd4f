"""Implements etcd's gRPC service ``Maintenance``: status, alarms, checksums and snapshots."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from hashlib import sha256

import google_crc32c

from raftkv.database.etcd.alarms import ALARM_NAMES, CORRUPT, NO_SPACE
from raftkv.database.etcd.versions import MvccSnapshot
from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import FutureRevision, QuotaExceeded, RaftkvError, RevisionCompacted
from raftkv.etcd.api.calls import EtcdCall, derive_etcd_id, rpc_method
from raftkv.etcd.api.status import GrpcError, StatusCode
from raftkv.etcd.formats import bolt, snapshot_file
from raftkv.etcd.formats.messages import Fields, Message

# Programs choose features by this version, and kubeadm rejects old versions.
ETCD_VERSION = "3.6.14"

# etcd's API reports ``ETCD_CLUSTER_VERSION`` as the version of the cluster and of its storage.
ETCD_CLUSTER_VERSION = "3.6.0"
_ACTIVATE = 1
_DEACTIVATE = 2
_BLOB_BYTES = 32 << 10
_NO_QUOTA_BYTES = (1 << 63) - 1


@rpc_method("etcdserverpb.Maintenance.Status", "maintenance/status", is_read=True, reports_status=True)
async def get_status(call: EtcdCall, request: Message) -> Fields:
    database = call.database
    service = call.database.service
    own = database.node.status()
    size_bytes = max(bolt.PAGE_BYTES, database.statistics().size_bytes)
    errors = [] if service.leader else ["etcdserver: no leader"]
    errors += [
        f"{f'memberID:{member} ' if member else ''}alarm:{ALARM_NAMES[kind]} "
        for member, kind in database.etcd.alarms
    ]
    return {
        "header": call.make_header(),
        "version": ETCD_VERSION,
        "dbSize": size_bytes,
        "leader": derive_etcd_id(service.cluster_id, service.leader) if service.leader else 0,
        "raftIndex": own["commit_index"],
        "raftTerm": own["term"],
        "raftAppliedIndex": own["last_applied"],
        "errors": errors,
        "dbSizeInUse": size_bytes,
        "isLearner": service.node_id in own["learners"],
        "storageVersion": ETCD_CLUSTER_VERSION,
        "dbSizeQuota": int(min(database.quota_bytes, _NO_QUOTA_BYTES)),
        "downgradeInfo": {},
    }


@rpc_method("etcdserverpb.Maintenance.Defragment", "maintenance/defragment", is_read=True)
async def defragment(call: EtcdCall, request: Message) -> Fields:
    """Does nothing, because raftkv's files have no free pages."""
    call.database.etcd.require_admin()
    return {}


# -- alarms ------------------------------------------------------------------------------------------------


@rpc_method("etcdserverpb.Maintenance.Alarm", "maintenance/alarm")
async def handle_alarm(call: EtcdCall, request: Message) -> Fields:
    etcd = call.database.etcd
    named = (request.memberID, request.alarm)
    await call.database.service.read_barrier(call.deadline)
    if request.action in (_ACTIVATE, _DEACTIVATE):
        etcd.require_admin()
        is_raised = request.action == _ACTIVATE
        found = [named] if request.alarm in ALARM_NAMES and (is_raised or named in etcd.alarms) else []
        if found:
            await etcd.set_alarm(*named, call.deadline, is_raised=is_raised)
    else:
        found = [each for each in etcd.alarms if request.alarm in (0, each[1])]
    return {
        "header": call.make_header(),
        "alarms": [{"memberID": member, "alarm": kind} for member, kind in found],
    }


async def check_alarms(call: EtcdCall, *, needs_space: bool) -> None:
    """Raises an error if an alarm forbids a write. ``adds`` says whether the write needs space."""
    if call.database.etcd.alarms:
        # The alarm may have been disarmed through another node.
        await call.database.service.read_barrier(call.deadline)
    kinds = {kind for _, kind in call.database.etcd.alarms}
    if CORRUPT in kinds:
        raise GrpcError(StatusCode.DATA_LOSS, "etcdserver: corrupt cluster")
    if NO_SPACE in kinds and needs_space:
        raise QuotaExceeded("there is an alarm")


async def activate_no_space_alarm(call: EtcdCall) -> None:
    """Activates the alarm NOSPACE, after a write has exceeded the quota."""
    context = call.context

    # If this fails, the next write tries again.
    with suppress(RaftkvError):
        await context.database.etcd.set_alarm(context.member_id, NO_SPACE, call.deadline, is_raised=True)


# -- the whole store ---------------------------------------------------------------------------------------


@rpc_method("etcdserverpb.Maintenance.Hash", "maintenance/hash", is_read=True)
async def hash_store(call: EtcdCall, request: Message) -> Fields:
    """Returns the checksum of the keys. etcd's covers its whole file, and can't be compared between
    members.
    """
    return await _compute_kv_hash(call, 0) | {"compact_revision": 0, "hash_revision": 0}


@rpc_method("etcdserverpb.Maintenance.HashKV", "maintenance/hashkv", is_read=True)
async def hash_keys(call: EtcdCall, request: Message) -> Fields:
    return await _compute_kv_hash(call, request.revision)


@asynccontextmanager
async def _open_mvcc_snapshot(call: EtcdCall) -> AsyncIterator[MvccSnapshot]:
    call.database.etcd.require_admin()
    await call.database.etcd.catch_up(call.deadline)
    async with (
        call.context.full_scan_semaphore,
        aclosing(await call.database.etcd.collect_versions()) as versions,
    ):
        yield versions


async def _compute_kv_hash(call: EtcdCall, revision: int) -> Fields:
    """Returns the same checksum as etcd 3.4 and 3.5 do for the same history."""
    async with _open_mvcc_snapshot(call) as versions:
        pace = TimeSlicer()
        if 0 < revision <= versions.compact_revision:
            raise RevisionCompacted("it is compacted")
        if revision > versions.revision:
            raise FutureRevision("it doesn't exist yet")
        revision = revision or versions.revision
        # NB: etcd leaves out old versions of keys that have changed since, unless no key is left at all.
        is_pruned = versions.compact_revision > 0 and await versions.has_keys_at(revision)
        checksum = google_crc32c.value(snapshot_file.KEY_BUCKET)
        extend = google_crc32c.extend
        for at, value in snapshot_file.encode_key_bucket(
            versions.iter_versions(revision, is_pruned=is_pruned)
        ):
            checksum = extend(checksum, at + value)
            if pace.should_yield:
                await pace.maybe_yield()
    return {
        "header": call.make_header(versions.revision),
        "hash": checksum,
        "compact_revision": versions.compact_revision or -1,
        "hash_revision": revision,
    }


@rpc_method("etcdserverpb.Maintenance.Snapshot", "maintenance/snapshot", is_read=True)
async def stream_snapshot(call: EtcdCall, request: Message) -> None:
    """Sends the keys, their history and the leases, in etcd's own format."""
    async with _open_mvcc_snapshot(call) as versions:
        pace = TimeSlicer()
        leases = await pace.collect((lease, -(-each.ttl_ms // 1000)) for lease, each in versions.leases)
        writer = snapshot_file.make_snapshot_writer(
            lambda: versions.iter_versions(versions.revision), versions.compact_revision, leases
        )
        for _ in writer.lay_out_pages():
            await pace.maybe_yield()
        left_bytes = writer.size_bytes
        digest = sha256()
        pending = bytearray()
        for piece in writer.iter_pages():
            digest.update(piece)
            pending += piece
            while pending and len(pending) >= min(_BLOB_BYTES, left_bytes):
                blob = bytes(pending[:_BLOB_BYTES])
                del pending[:_BLOB_BYTES]
                left_bytes -= len(blob)
                await call.send(
                    {"remaining_bytes": left_bytes, "blob": blob, "version": ETCD_CLUSTER_VERSION}
                )
                await pace.maybe_yield()
        await call.send({"blob": digest.digest(), "version": ETCD_CLUSTER_VERSION})
