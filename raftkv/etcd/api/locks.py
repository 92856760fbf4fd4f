"""The services Lock and Election, with the same keys as the recipes in etcd's clients, so that they exclude
each other: each candidate creates ``NAME/LEASE``, and the oldest such key holds the lock.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from raftkv.database import prefix_end
from raftkv.database.large_requests import TimeSlicer
from raftkv.database.watching import CompactedError, Watch
from raftkv.errors import (
    NoQuorum,
    NoSuchLease,
    PermissionDenied,
    RaftkvError,
    RevisionCompacted,
    TimedOut,
    TooManyRequests,
)
from raftkv.etcd.api.calls import EtcdCall, rpc_method
from raftkv.etcd.api.keys import apply_write, parse_key_range, parse_writable_key
from raftkv.etcd.api.status import GrpcError, StatusCode, to_grpc_error
from raftkv.etcd.formats.messages import Fields, Message, make_key_value
from raftkv.state_machine.commands.commands import Revoke
from raftkv.state_machine.commands.etcd import (
    EtcdDelete,
    EtcdOperation,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    SortOrder,
    SortTarget,
)
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget
from raftkv.state_machine.engine.etcd.ranges import KeyItem
from raftkv.state_machine.store.row import Item, to_client_key, without_value

# A candidate without a lease gets a lease with this TTL. Nothing renews it.
_DEFAULT_TTL_MS = 60_000
_RETRY_S = 0.2


@rpc_method("v3lockpb.Lock.Lock", "lock/lock", is_long_running=True)
async def lock(call: EtcdCall, request: Message) -> Fields:
    key, _ = await _acquire(call, request.name, request.lease, None)
    return {"header": call.make_header(), "key": to_client_key(key)}


@rpc_method("v3lockpb.Lock.Unlock", "lock/unlock")
async def unlock(call: EtcdCall, request: Message) -> Fields:
    deleted = await apply_write(call, EtcdTxn([], [EtcdDelete(*parse_key_range(request.key, b""))], []), 0)
    return {"header": call.make_header(deleted.revision)}


@rpc_method(
    "v3electionpb.Election.Campaign", "election/campaign", is_long_running=True, has_large_request=True
)
async def campaign(call: EtcdCall, request: Message) -> Fields:
    name = request.name
    acquiring = _acquire(call, request.name, request.lease, request.value)
    del request
    key, item = await acquiring
    leader = {"name": name, "key": to_client_key(key), "rev": item.create_revision, "lease": item.lease}
    return {"header": call.make_header(), "leader": leader}


@rpc_method("v3electionpb.Election.Proclaim", "election/proclaim")
async def proclaim(call: EtcdCall, request: Message) -> Fields:
    key, created = _parse_leader_key(call, request)
    put = EtcdPut(key, request.value, lease=None)
    result = await apply_write(
        call, _guard_by_create_revision(key, created, put), len(key) + len(request.value)
    )
    if not result.succeeded:
        raise GrpcError(StatusCode.UNKNOWN, "election: not leader")
    return {"header": call.make_header(result.revision)}


@rpc_method("v3electionpb.Election.Resign", "election/resign")
async def resign(call: EtcdCall, request: Message) -> Fields:
    key, created = _parse_leader_key(call, request)
    result = await apply_write(call, _guard_by_create_revision(key, created, _make_key_delete(key)), 0)
    return {"header": call.make_header(result.revision)}


@rpc_method("v3electionpb.Election.Leader", "election/leader", is_read=True)
async def get_leader(call: EtcdCall, request: Message) -> Fields:
    await call.database.service.read_barrier(call.deadline)
    revision = call.database.revision
    if (leader := await _read_first_key(call, _make_candidates_query(call, request.name))) is None:
        raise GrpcError(StatusCode.UNKNOWN, "election: no leader")
    call.reservation.reserve(len(leader[1].value))
    return {"header": call.make_header(revision), "kv": make_key_value(*leader)}


@rpc_method("v3electionpb.Election.Observe", "election/observe", is_read=True, is_long_running=True)
async def observe(call: EtcdCall, request: Message) -> None:
    """Sends each leader, and each value that it proclaims.

    An observer that has fallen behind the history in memory continues with the current leader.
    """
    await call.database.service.read_barrier(call.deadline)
    query = _make_candidates_query(call, request.name)
    leader = None
    while not call.has_stale_admission:
        with _open_watch(call, query.start, query.end) as watch, suppress(CompactedError, RevisionCompacted):
            leader = await _send_leader_if_changed(call, query, leader)
            while not call.has_stale_admission:
                changes, more = watch.pull_changes()
                read_at, pace = 0, TimeSlicer()
                for revision, key, _, _ in changes:
                    if revision > read_at and (leader is None or key == leader[0]):
                        read_at = revision
                        leader = await _send_leader_if_changed(
                            call, replace(query, revision=revision), leader
                        )
                    await pace.maybe_yield()
                await (asyncio.sleep(0) if more else watch.wait())
        await asyncio.sleep(0)
    raise GrpcError(StatusCode.UNAVAILABLE, "raftkv: this stream can't continue: call again")


async def _acquire(call: EtcdCall, name: bytes, lease: int, value: bytes | None) -> KeyItem:
    """Joins the queue, and returns once the caller's key is first. A repeated call keeps its place.

    A call that fails leaves the queue before its client is told, because many clients don't call again.
    """
    query = _make_candidates_query(call, name)

    # Check the permission first: a user who can't wait must not get a place.
    call.database.open_range(query.start, query.end)
    has_lease = bool(lease)
    lease = lease or (await call.database.etcd.grant_lease(_DEFAULT_TTL_MS, 0, call.deadline)).lease
    key = parse_writable_key(call, b"%b/%x" % (name, lease))
    joining = asyncio.ensure_future(
        apply_write(call, _make_enqueue_txn(key, lease, value), len(key) + len(value or b""))
    )
    del value
    try:
        await asyncio.shield(joining)
        call.operation = _make_enqueue_txn(key, lease, None)
        call.release_request_memory()
        return await _wait_until_first(call, query, key)
    except NoSuchLease as error:
        raise GrpcError(StatusCode.UNKNOWN, to_grpc_error(error).detail) from None
    except (asyncio.CancelledError, RaftkvError) as error:
        with suppress(RaftkvError):
            joined = await joining
            if not has_lease:
                await call.context.database.execute(Revoke(lease), deadline=call.deadline)
            elif (first := await _leave_wait_queue(call, query, key)) and call.context.traffic.is_draining:
                # The call's turn came while the node was stopping, so an error would hide that it has the
                # lock.
                call.database.open_range(query.start, query.end)
                return key, first
            elif first and isinstance(error, PermissionDenied) and not joined.succeeded:
                # The user can't unlock any more. An older key stays: an earlier call may have got the lock.
                delete = _guard_by_create_revision(key, joined.revision, _make_key_delete(key))
                await call.context.database.etcd.write(delete, call.deadline)
        raise


def _make_enqueue_txn(key: bytes, lease: int, value: bytes | None) -> EtcdTxn:
    target, operand = (CompareTarget.EXISTS, 1) if value is None else (CompareTarget.VALUE, value)
    return EtcdTxn(
        [Compare(key, target, CompareOperator.EQUAL, operand)], [], [EtcdPut(key, value or b"", lease)]
    )


async def _leave_wait_queue(call: EtcdCall, query: EtcdRange, key: bytes) -> Item | None:
    """Deletes the key, unless it is first by then. In that case, returns its item.

    The first key stays because the client may have got the lock through another node.
    """
    database = call.context.database
    if (own := database.get_local(key)) is not None:
        is_first = Compare(
            query.start,
            CompareTarget.CREATE_REVISION,
            CompareOperator.GREATER,
            own.create_revision - 1,
            query.end,
        )
        delete = _guard_by_create_revision(key, own.create_revision, _make_key_delete(key))
        await database.etcd.write(EtcdTxn([is_first], [], [delete]), call.deadline)
    left = database.get_local(key)
    return left if own and left and left.create_revision == own.create_revision else None


async def _wait_until_first(call: EtcdCall, query: EtcdRange, key: bytes) -> KeyItem:
    """Waits until ``key`` is first. It keeps no values: they may be large, and the wait may take hours."""
    database = call.database

    def item(key: bytes) -> Item | None:
        found = database.get_local(key)
        return found and without_value(found)

    while (own := item(key)) is not None:
        earlier = replace(query, order=SortOrder.DESCEND, max_create=own.create_revision - 1, keys_only=True)
        if (ahead := await _read_first_key(call, earlier)) is None:
            # Confirm with the leader, because the key's lease may have ended.
            if await _try_read_barrier(call) and item(key) == own:
                return key, own
            continue
        with (
            _open_watch(call, ahead[0], ahead[0] + b"\0") as its,
            _open_watch(call, key, key + b"\0") as mine,
        ):
            its.set_wake_callback(call.wake)
            mine.set_wake_callback(call.wake)
            while item(ahead[0]) == ahead[1] and item(key) == own:
                await call.wait()
                its.skip_pending()
                mine.skip_pending()
    raise GrpcError(StatusCode.UNKNOWN, "mutex: session is expired")


async def _try_read_barrier(call: EtcdCall) -> bool:
    """Catches up with the leader, or returns False if that isn't possible now.

    The call must then go on waiting, because it can't leave the queue.
    """
    try:
        await call.database.service.read_barrier(call.deadline)
    except (NoQuorum, TimedOut, TooManyRequests):
        await asyncio.sleep(_RETRY_S)
        return False
    return True


async def _send_leader_if_changed(
    call: EtcdCall, query: EtcdRange, before: tuple[bytes, int] | None
) -> tuple[bytes, int] | None:
    """Sends the leader, unless it equals ``before``. Returns its key and ``mod_revision``, or None if there
    is no leader.

    An observer doesn't keep the value, which may be large.
    """
    try:
        while (leader := await _read_first_key(call, query)) is not None:
            seen, size_bytes = (leader[0], leader[1].mod_revision), len(leader[1].value)
            if seen == before:
                return seen
            if call.reservation.try_reserve(size_bytes):
                # The observer keeps the value and its encoded message.
                call.unsent_bytes = 2 * size_bytes
                await call.send({"header": call.make_header(query.revision), "kv": make_key_value(*leader)})
                return seen
            del leader
            await call.reservation.wait_and_reserve(size_bytes)
        return None
    finally:
        call.reservation.release_reservation()


def _make_candidates_query(call: EtcdCall, name: bytes) -> EtcdRange:
    prefix = parse_writable_key(call, name + b"/")
    return EtcdRange(prefix, prefix_end(prefix), limit=1, order=SortOrder.ASCEND, sort_by=SortTarget.CREATE)


async def _read_first_key(call: EtcdCall, query: EtcdRange) -> KeyItem | None:
    found = await call.database.etcd.read_range(query)
    return next(iter(found.items), None)


def _open_watch(call: EtcdCall, start: bytes, end: bytes | None) -> Watch:
    call.database.check_watch_limit(call.context.limits.max_watches)
    return call.database.watch(start, end)


def _parse_leader_key(call: EtcdCall, request: Message) -> tuple[bytes, int]:
    if not request.HasField("leader"):
        raise GrpcError(StatusCode.UNKNOWN, '"leader" field must be provided')
    return parse_writable_key(call, request.leader.key), request.leader.rev


def _guard_by_create_revision(key: bytes, revision: int, then: EtcdOperation) -> EtcdTxn:
    return EtcdTxn([Compare(key, CompareTarget.CREATE_REVISION, CompareOperator.EQUAL, revision)], [then], [])


def _make_key_delete(key: bytes) -> EtcdDelete:
    return EtcdDelete(key, key + b"\0")
