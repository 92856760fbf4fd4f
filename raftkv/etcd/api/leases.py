"""Implements etcd's gRPC service ``Lease``, whose TTLs are in seconds."""

from __future__ import annotations

import asyncio

from raftkv.api.http.memory_reservation import ITEM_BYTES
from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import NoSuchLease
from raftkv.etcd.api.calls import EtcdCall, rpc_method
from raftkv.etcd.api.maintenance import check_alarms
from raftkv.etcd.api.status import GrpcError, StatusCode
from raftkv.etcd.formats.messages import Fields, LazyRepeatedField, Message, split_into_batches
from raftkv.state_machine.commands.commands import KeepAlive, Revoke
from raftkv.state_machine.commands.results import LeaseResult, RevokeResult
from raftkv.state_machine.store.lease import MAX_ETCD_TTL_MS
from raftkv.state_machine.store.row import FIRST_KEY, to_client_key

_MIN_TTL_S = 2

# This is the size of a reference to a key in a list.
_REFERENCE_BYTES = 8

# One stream renews at most this many leases at once.
_MAX_CONCURRENT_RENEWALS = 200


@rpc_method("etcdserverpb.Lease.LeaseGrant", "lease/grant")
async def grant_lease(call: EtcdCall, request: Message) -> Fields:
    ttl_s = max(_MIN_TTL_S, request.TTL)
    if ttl_s * 1000 > MAX_ETCD_TTL_MS:
        raise GrpcError(StatusCode.OUT_OF_RANGE, "etcdserver: too large lease TTL")
    await check_alarms(call, needs_space=True)
    granted = await call.database.etcd.grant_lease(ttl_s * 1000, request.ID, call.deadline)
    return {"header": call.make_header(), "ID": granted.lease, "TTL": ttl_s}


@rpc_method("etcdserverpb.Lease.LeaseRevoke", "lease/revoke", "kv/lease/revoke")
async def revoke_lease(call: EtcdCall, request: Message) -> Fields:
    revoked: RevokeResult = await call.database.execute(Revoke(request.ID), deadline=call.deadline)
    return {"header": call.make_header(revoked.revision)}


@rpc_method("etcdserverpb.Lease.LeaseKeepAlive", "lease/keepalive", is_long_running=True)
async def keep_alive(call: EtcdCall) -> None:
    async def renew(lease: int) -> Fields:
        try:
            renewed: LeaseResult = await call.database.execute(KeepAlive(lease), deadline=call.deadline)
            ttl_s = _ttl_to_seconds(renewed.ttl_ms)
        except NoSuchLease:
            ttl_s = 0
        return {"header": call.make_header(), "ID": lease, "TTL": ttl_s}

    while leases := [each.ID for each in await call.receive_batch(_MAX_CONCURRENT_RENEWALS)]:
        call.audit_query = "&".join(f"ID={lease}" for lease in leases)
        renewals: dict[int, asyncio.Task[Fields]] = {}
        try:
            for lease in dict.fromkeys(leases):
                renewals[lease] = asyncio.create_task(renew(lease))
                # Yield, because each renewal checks the permissions for all keys of its lease.
                if call.database.session is not None:
                    await asyncio.sleep(0)
        finally:
            await asyncio.gather(*renewals.values())
        call.record_audit_and_stats()
        for lease in leases:
            await call.send(renewals[lease].result())


@rpc_method("etcdserverpb.Lease.LeaseTimeToLive", "lease/timetolive", "kv/lease/timetolive", is_read=True)
async def time_to_live(call: EtcdCall, request: Message) -> Fields:
    await call.database.etcd.catch_up(call.deadline)

    # As in etcd, only reading the lease's keys needs a permission.
    found = call.context.database.get_lease(request.ID)
    if found is None:
        return {"header": call.make_header(), "ID": request.ID, "TTL": -1}
    keys = list(call.database.iter_leased_keys(request.ID, FIRST_KEY)) if request.keys else []
    call.reservation.reserve(size_bytes := _REFERENCE_BYTES * len(keys) + sum(map(len, keys)))
    call.charge_response_memory(1, size_bytes)
    return {
        "header": call.make_header(),
        "ID": request.ID,
        # The TTL is rounded down, and some time has always passed.
        "TTL": max(0, found.remaining_ms - 1) // 1000,
        "grantedTTL": _ttl_to_seconds(found.ttl_ms),
        "keys": LazyRepeatedField(split_into_batches(keys, len), _to_client_keys)
        if call.is_chunked and keys
        else _to_client_keys(keys),
    }


@rpc_method("etcdserverpb.Lease.LeaseLeases", "lease/leases", "kv/lease/leases", is_read=True)
async def list_leases(call: EtcdCall, request: Message) -> Fields:
    await call.database.etcd.catch_up(call.deadline)
    call.reservation.reserve(ITEM_BYTES * call.context.database.statistics().leases)
    ids = await call.database.etcd.list_lease_ids()
    call.charge_response_memory(len(ids), 0)
    return {"header": call.make_header(), "leases": await TimeSlicer().collect({"ID": each} for each in ids)}


def _to_client_keys(keys: list[bytes]) -> list[bytes]:
    return list(map(to_client_key, keys))


def _ttl_to_seconds(ttl_ms: int) -> int:
    """Converts a TTL to whole seconds, at least 1.

    A lease of the REST API may last less than a second, but for a client, 0 means that the lease has ended.
    """
    return max(1, ttl_ms // 1000)
