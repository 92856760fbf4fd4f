"""A call as its handler sees it, over JSON or gRPC, and how handlers declare their methods::

    @method("etcdserverpb.KV.Put", "kv/put")
    async def put(call: EtcdCall, request: Message) -> Fields: ...

A handler whose method takes a stream gets no request: it calls ``receive``. A handler that returns a stream
calls ``send``, and returns None.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from math import inf
from typing import Any, TypeVar

from raftkv.api.extension import ClientPortContext
from raftkv.api.http.admission import count_request
from raftkv.api.http.audit import AuditRecord
from raftkv.api.http.events import EventCache
from raftkv.api.http.memory_reservation import ITEM_BYTES, SMALL_BYTES, MemoryReservation
from raftkv.database import Database
from raftkv.database.auth.sessions import looks_like_token
from raftkv.database.auth.usage import UsageLimiter
from raftkv.database.authorized import UserDatabase
from raftkv.database.etcd.row_memory import RowMemoryTracker
from raftkv.database.large_requests import TimeSlicer, wait_for_time_slice
from raftkv.errors import Outcome, PermissionDenied, RaftkvError, Unauthenticated, UserLimitExceeded
from raftkv.etcd.api.status import GrpcError, StatusCode, invalid_argument_error
from raftkv.etcd.formats.messages import POOL, Chunk, DeferredChunk, Descriptor, Fields, Message, MessageCodec
from raftkv.state_machine.commands.commands import Etcd, UserCommand
from raftkv.state_machine.commands.etcd import EtcdOperation

Handler = TypeVar("Handler", bound=Callable[..., Awaitable[Fields | None]])

# As in etcd, a request that exceeds the limit by less than this gets a clearer error.
_OVERHEAD_BYTES = 512 << 10

# A request in a stream may have this many bytes besides its two keys.
_FIELDS_BYTES = 4 << 10
# A request that waits takes this much memory, besides its own bytes.
_MESSAGE_OVERHEAD_BYTES = 64
# This limit replaces ``SMALL_BYTES`` if the client hasn't read earlier responses.
_TINY_BYTES = 4 << 10

# A large message is sent in parts of this size, with a wait for the client after each.
PART_BYTES = 512 << 10

# A message keeps its encoded pieces up to an eighth of the byte budget.
_CHUNK_BUDGET_DIVISOR = 8

# The waiting requests of one stream may take at most this many bytes.
_MAX_WAITING_BYTES = 8 << 20
# A transport accepts this much of a stream before its handler waits.
QUEUED_BYTES = 64 << 10
# As in etcd, a node has lost its leader after this time.
_NO_LEADER_MS = 3_000
# As in etcd, a call waits for the request timeout, and this much longer for an election: 7 s by default.
_ELECTION_GRACE_S = 2.0


@dataclass(slots=True)
class RpcMethod:
    """A method of etcd's API, and how the server treats it.

    - ``is_read``: the method changes nothing.
    - ``allows_anonymous``: it needs no credentials.
    - ``reports_status``: it shows the state of the node or its cluster, even without a quorum.
    - ``is_long_running``: it may take any time. Its handler must not raise ``MemoryUnavailable``.
    - ``is_probe``: it doesn't use the store, and isn't audited.
    - ``has_large_request``: it waits, but its request may be large, so its handler calls ``release_request_memory`` first.
    """

    grpc_path: str
    handler: Callable[..., Awaitable[Fields | None]]
    request_type: Descriptor
    response_type: Descriptor
    client_streaming: bool
    server_streaming: bool
    is_read: bool = False
    allows_anonymous: bool = False
    reports_status: bool = False
    is_long_running: bool = False
    is_probe: bool = False
    has_large_request: bool = False
    # Small requests don't count towards the byte budget.
    has_small_requests: bool = field(init=False)
    # The type is named as in the metrics of Go's gRPC.
    grpc_type: str = field(init=False)

    def __post_init__(self) -> None:
        self.has_small_requests = self.is_long_running and not self.has_large_request
        one_way = "server_stream" if self.server_streaming else "unary"
        self.grpc_type = "bidi_stream" if self.client_streaming else one_way


GRPC_METHODS: dict[bytes, RpcMethod] = {}
JSON_METHODS: dict[str, RpcMethod] = {}
"""Both tables are keyed by path."""


def rpc_method(name: str, *paths: str, **options: bool) -> Callable[[Handler], Handler]:
    """Returns a decorator that declares a method's handler.

    ``name`` is the method's name in ``etcd/formats/proto``. ``paths`` are its paths in the gateway, after
    ``/v3/``. For ``options``, see ``RpcMethod``.
    """
    found = POOL.FindMethodByName(name)
    kinds = found.input_type, found.output_type, found.client_streaming, found.server_streaming

    def declare(handler: Handler) -> Handler:
        made = RpcMethod(f"/{found.containing_service.full_name}/{found.name}", handler, *kinds, **options)
        GRPC_METHODS[made.grpc_path.encode()] = made
        JSON_METHODS.update({f"/{version}/{path}": made for version in ("v3", "v3beta") for path in paths})
        return handler

    return declare


class ServerContext:
    """What the calls of one node share. Its ``database`` checks no user's permissions."""

    def __init__(self, port: ClientPortContext) -> None:
        self.database = port.database
        self.service = port.database.service
        self.limits = port.limits
        self.logins = port.authenticator
        self.traffic = port.request_metrics
        self.audit = port.audit
        self.budget = port.connections.budget
        self.cluster_id = derive_etcd_id(self.service.cluster_id)
        self.member_id = derive_etcd_id(self.service.cluster_id, self.service.node_id)
        self.max_message_bytes = self.limits.max_request_bytes + _OVERHEAD_BYTES
        # This limit keeps an incomplete message small, however long its stream stays open.
        self.max_stream_message_bytes = 2 * self.limits.max_key_bytes + _FIELDS_BYTES
        self.event_cache = EventCache[bytes]()
        # ``full_scan_semaphore`` limits how many calls read the whole store at the same time.
        self.full_scan_semaphore = asyncio.Semaphore(self.limits.max_backups)
        self.health_watch_count = 0
        self.draining = asyncio.Event()
        self.time = asyncio.get_running_loop().time
        self.timeout_s = self.limits.request_timeout_ms / 1000 + _ELECTION_GRACE_S
        self._started_s = self.time()

    @property
    def is_leaderless(self) -> bool:
        """Whether this node has had no leader for longer than an election takes, or none since its start."""
        if (staleness_ms := self.service.staleness_ms()) is None:
            staleness_ms = (self.time() - self._started_s) * 1000
        return staleness_ms > _NO_LEADER_MS


class EtcdCall:
    """One call of etcd's API, over JSON or gRPC.

    A transport passes on requests with ``feed_request`` and ``feed_eof``, and implements ``write_part`` and ``finish``.
    """

    codec: MessageCodec
    token = ""
    # This is the header ``X-Forwarded-For``.
    forwarded_for = b""
    # Whether the client wants an error as soon as there is no leader.
    needs_leader = False
    # Whether the requests may be compressed.
    is_compressed = False
    # Whether the client has sent its last request.
    is_half_closed = False
    # This is the size of the last request.
    request_bytes = 0
    # The audit log shows the operation.
    operation: EtcdOperation | None = None
    # The audit log also shows what else the request names, such as a user or a lease.
    audit_query = ""
    # This is the usage of the call's user, if that user has limits.
    usage: UsageLimiter | None = None
    # Whether requests wait because of the user's rate limit: see ``admit_requests``.
    is_throttled = False
    max_waiting_bytes = _MAX_WAITING_BYTES
    # This is why the call was aborted.
    failure: RaftkvError | None = None
    # ``task`` is the task of the call's handler, while that handler runs.
    task: asyncio.Task[Any] | None = None
    # This is when the call arrived, by ``perf_counter``, once the server has counted it.
    started_s = 0.0
    # This is when its credentials were checked, if it needs any.
    admitted_s = 0.0
    # This barrier was requested after the call had arrived, and has ended: see ``read_batcher``.
    barrier: asyncio.Future[None] | None = None
    # This is the database as the call's user may use it. It is set once the user is known.
    database: Database
    # Whether a part of a response was sent, so that nothing but its rest may follow.
    is_mid_message = False
    # This is when the write began that is in progress, by the event loop's clock.
    writing_since_s = inf
    # The handler keeps changes or values of this size until they are sent.
    unsent_bytes = 0
    # The stream takes this much of the memory for paused streams. It is 0 unless the stream is paused.
    paused_bytes = 0
    was_paused = False
    # The stream had a reservation of this size before it was paused.
    _suspended_reservation_bytes = 0
    _peeked_request: Message | None = None
    _row_tracker: RowMemoryTracker | None = None
    _waiter: asyncio.Future[None] | None = None

    def __init__(self, context: ServerContext, called: RpcMethod, connection: Any) -> None:
        self.context = context
        self.method = called
        self.connection = connection
        self.reservation = MemoryReservation(context.budget)
        is_long = called.has_small_requests or called.server_streaming
        self.max_message_bytes = context.max_stream_message_bytes if is_long else context.max_message_bytes
        self.requests: deque[bytes] = deque()

    @property
    def deadline(self) -> float:
        """The deadline of a step that begins now."""
        return self.context.time() + self.context.timeout_s

    def make_header(self, revision: int = 0) -> Fields:
        """Returns a response's header, with the ``revision`` of a write or read, or else the current one."""
        context = self.context
        return {
            "cluster_id": context.cluster_id,
            "member_id": context.member_id,
            "revision": revision or context.database.revision or 1,
            "raft_term": context.service.term,
        }

    @property
    def has_stale_admission(self) -> bool:
        """Whether the cluster has begun to require credentials, or to shard its keys, during the call."""
        database = self.context.database
        is_anonymous = self.database.session is None
        return (is_anonymous and database.accounts.auth_required) or database.sharding.shards is not None

    def record_audit_and_stats(self, error: GrpcError | None = None) -> None:
        """Write the call, with its ``operation``, to the audit log if there is one, and tell ``RequestStats``."""
        audit = self.context.audit
        activity = self.context.traffic.stats
        called = self.method
        weight = activity.sample_request(self.started_s)
        if (audit is not None or weight is not None) and not called.is_probe:
            record = self._make_audit_record(error)
            status = 200 if error is None else error.status
            if audit is not None:
                audit.write(record, status, error)
            if weight is not None:
                activity.record_request(
                    record,
                    weight,
                    address=self.connection.client,
                    forwarded_for=self.forwarded_for.decode("latin-1"),
                    request=called.grpc_path,
                    key=None,
                    status=status,
                    is_read=called.is_read,
                    is_long_running=called.is_long_running or called.server_streaming,
                )
        self.operation = None
        self.audit_query = ""

    def _make_audit_record(self, error: GrpcError | None) -> AuditRecord:
        database = None if self.method.allows_anonymous and error else getattr(self, "database", None)
        commands: list[UserCommand] = [] if self.operation is None else [Etcd(self.operation)]
        record = AuditRecord(
            self.connection.client, "POST", self.method.grpc_path, self.audit_query, database, commands
        )

        # The age of a stream says nothing about one of its messages.
        if not self.method.client_streaming:
            record.started_s = self.started_s
        if self.admitted_s:
            record.phases = (("login", self.admitted_s),)
        return record

    # -- the call as ``admission.RequestCredentials`` ------------------------------------------------------

    def needs_account_lookup(self) -> bool:
        # A call for data waits whatever its token is, so that it never reads a log that is partly applied.
        if not self.method.reports_status:
            return True
        return self.context.logins.etcd_needs_account_lookup(self.token, self.connection.transport)

    def may_be_newly_created(self) -> bool:
        if self.token:
            return looks_like_token(self.token.removeprefix("Bearer "))
        return self.context.logins.etcd_needs_account_lookup(self.token, self.connection.transport)

    async def authenticate(self, deadline: float) -> UserDatabase:
        """Returns the database of the user that the token names, or else the client's certificate."""
        if self.token:
            database = await self.context.logins.authenticate_etcd_token(self.token, deadline)
        else:
            database = self._authenticate_certificate()
        self.database = database
        return database

    def _authenticate_certificate(self) -> UserDatabase:
        if self.connection.transport is None:
            raise ConnectionResetError("the client is gone")
        try:
            database = self.context.logins.authenticate_certificate(self.connection.transport)
        except Unauthenticated as error:
            # For etcd, such a certificate names a user without permissions.
            raise PermissionDenied(error.detail) from None
        if database is None:
            raise invalid_argument_error("user name is empty")
        return database

    # -- requests ------------------------------------------------------------------------------------------

    def feed_request(self, request: bytes) -> None:
        if self.failure is not None:
            return
        self.requests.append(request)
        if self.method.client_streaming:
            self.reservation.add_received_bytes(len(request) + _MESSAGE_OVERHEAD_BYTES)
            most_bytes = SMALL_BYTES if self.context.budget.is_exhausted else _MAX_WAITING_BYTES
            if self.reservation.received_bytes > min(most_bytes, self.max_waiting_bytes):
                self.abort(
                    GrpcError(StatusCode.UNAVAILABLE, "raftkv: too many requests of this stream are waiting")
                )
            elif self.paused_bytes:
                self.pause()
        self.wake()

    def feed_eof(self) -> None:
        self.is_half_closed = True
        self.wake()

    def wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def wait(self) -> Awaitable[None]:
        """Waits until the next ``feed_request``, ``feed_eof`` or ``wake``."""
        self._waiter = asyncio.get_running_loop().create_future()
        return self._waiter

    async def receive_batch(self, most: int) -> list[Message]:
        """Returns the next requests of a stream, as far as ``admit_requests`` allows, or [] at the stream's end."""
        while not (admitted := self.admit_requests(min(most, len(self.requests)))):
            if self.is_half_closed and not self.requests:
                return []
            await self.wait()
        return [self.pop_request() for _ in range(admitted)]

    async def receive(self) -> Message | None:
        """Returns the next request, or None if there are no more."""
        while not (self.requests or self.is_half_closed):
            await self.wait()
        if self.is_compressed:
            # Decompressing a few bytes can take milliseconds, and thousands of calls can arrive at once.
            await wait_for_time_slice()
        return self.pop_request() if self.requests else None

    def peek_request(self) -> Message:
        """Decodes the first request without removing it. It must not be compressed. Raises ValueError."""
        self._peeked_request = self.codec.decode(self.method.request_type, self.requests[0])
        return self._peeked_request

    def pop_request(self) -> Message:
        """Removes the first of the ``requests``, and returns it decoded."""
        data = self.requests.popleft()
        is_stream = self.method.client_streaming
        if is_stream:
            self.reservation.add_received_bytes(-len(data) - _MESSAGE_OVERHEAD_BYTES)
        if self.is_compressed:
            data = self.decompress(data)
        self.request_bytes = len(data)
        if (peeked := self._peeked_request) is not None:
            self._peeked_request = None
            return peeked
        try:
            return self.codec.decode(self.method.request_type, data)
        except ValueError as error:
            raise GrpcError(
                StatusCode.UNKNOWN if is_stream else StatusCode.INVALID_ARGUMENT, str(error)
            ) from None

    def decompress(self, request: bytes) -> bytes:
        """Returns a request decompressed, to at most ``max_message_bytes``.

        A transport that sets ``is_compressed`` must implement this.
        """
        raise NotImplementedError

    def check_write_size(self) -> None:
        """Raises an error if the request exceeds ``--max-request-bytes``. As in etcd, only writes are
        checked.
        """
        if self.request_bytes > self.context.limits.max_request_bytes:
            raise invalid_argument_error("request is too large")

    def release_request_memory(self) -> None:
        """Stops counting the request towards the byte budget. Call it when nothing refers to the request."""
        raise NotImplementedError

    def admit_requests(self, most: int) -> int:
        """Returns how many of a stream's next requests may be taken now, up to ``most``.

        Requests beyond the user's rate wait while the call ``is_throttled``, because an error would end the
        stream's other watches, too.
        """
        if self.usage is None or not self.usage.limits.requests_per_s or self.connection.transport is None:
            return most
        for admitted in range(0 if self.is_throttled else most):
            try:
                count_request(self.usage, self.connection)
            except UserLimitExceeded as error:
                self.is_throttled = True
                asyncio.get_running_loop().call_later((error.retry_after_ms or 1000) / 1000, self._unthrottle)
                return admitted
        return 0 if self.is_throttled else most

    def _unthrottle(self) -> None:
        self.is_throttled = False
        self.wake()

    def abort(self, failure: RaftkvError) -> None:
        """Ends the call with this error."""
        if self.failure is None:
            self.failure = failure
            if self.task is not None:
                self.task.cancel()

    # -- responses -----------------------------------------------------------------------------------------

    def count_response_memory(self, items: int, size_bytes: int) -> None:
        """Counts more keys and bytes of the next response towards the byte budget."""
        self.reservation.add_response_bytes(size_bytes + items * ITEM_BYTES)

    def charge_response_memory(self, items: int, size_bytes: int) -> None:
        """Counts keys and bytes like ``count_response_memory``, and raises an error if there is no memory for them."""
        self.reservation.add_response_bytes(size_bytes + items * ITEM_BYTES)
        if self.context.budget.is_exhausted and self._is_response_large:
            if self.reservation.response_bytes > self.context.limits.max_buffer_bytes // 2:
                text = (
                    "raftkv: the response needs too much memory, for its number of keys or for values that "
                    "have been replaced: read in pages (limit), or raise --max-buffer-bytes"
                )
                raise GrpcError(StatusCode.RESOURCE_EXHAUSTED, text)
            self.context.budget.check_capacity()

    def get_row_tracker(self) -> RowMemoryTracker:
        """Returns the counter for the memory of the ranges that the call reads."""
        self._row_tracker = self._row_tracker or RowMemoryTracker(
            self.reservation.reserve, self.charge_response_memory, self.abort
        )
        return self._row_tracker

    def check_write_response_fits(self) -> None:
        """Raises an error if other requests have left no memory for the response to an applied write."""
        budget = self.context.budget
        if (
            budget.is_exhausted
            and self._is_response_large
            and budget.is_exhausted_without(self.reservation.response_bytes)
        ):
            text = "raftkv: the request was executed, but its response was dropped (--max-buffer-bytes)"
            raise GrpcError(StatusCode.RESOURCE_EXHAUSTED, text, Outcome.UNKNOWN)

    @property
    def _is_response_large(self) -> bool:
        return self.reservation.response_bytes > (
            _TINY_BYTES if self.connection.unread_bytes else SMALL_BYTES
        )

    def release_memory(self) -> None:
        """Releases the call's memory, when the call has ended."""
        if self._row_tracker is not None:
            self._row_tracker.close()
            self._row_tracker = None
        self.reservation.release()

    def release_response_memory(self) -> None:
        """Releases all memory except that of the request, before the handler is called again."""
        received_bytes = self.reservation.received_bytes
        self.release_memory()
        self.reservation.add_received_bytes(received_bytes)

    @property
    def is_chunked(self) -> bool:
        """Whether the next response is encoded in pieces, so that its fields may be ``LazyRepeatedField``."""
        return self.reservation.response_bytes > SMALL_BYTES

    async def encode_response(self, response: Fields) -> list[Chunk]:
        if self.reservation.response_bytes <= SMALL_BYTES:
            return [self.codec.encode(self.method.response_type, response)]
        pieces = self.codec.encode_chunks(self.method.response_type, response, self.make_chunk)
        return list(filter(None, await TimeSlicer().collect(pieces)))

    def make_chunk(self, encode: Callable[[], bytes]) -> Chunk:
        """Encodes a piece of a message, and keeps its bytes only while there is plenty of memory.

        A message begins with its length, so all pieces are encoded before the first is sent.
        """
        data = encode()
        most_bytes = self.context.limits.max_buffer_bytes
        kept_bytes = self.reservation.response_bytes
        has_room = self.context.budget.used_bytes < most_bytes // 2
        if kept_bytes <= SMALL_BYTES or (has_room and kept_bytes < most_bytes // _CHUNK_BUDGET_DIVISOR):
            self.count_response_memory(0, len(data))
            return data
        self.count_response_memory(1, 0)
        return DeferredChunk(len(data), encode)

    async def send(self, response: Fields) -> None:
        """Sends one message of a stream. Returns when the client has read nearly all of it."""
        await self.send_encoded(await self.encode_response(response))

    async def send_encoded(self, pieces: Sequence[Chunk]) -> None:
        await self.write(pieces)
        self.reservation.add_response_bytes(-self.reservation.response_bytes)

    async def write(self, pieces: Sequence[Chunk]) -> None:
        """Writes one encoded message, as fast as the client reads. Raises ConnectionError if it is gone."""
        left_bytes = sum(map(len, pieces))
        pace = TimeSlicer()
        part: list[bytes] = []
        size_bytes = 0
        for piece in pieces:
            if size_bytes >= PART_BYTES and piece:
                left_bytes -= size_bytes
                await self._write_pausable_part(part, left_bytes)
                part = []
                size_bytes = 0
            if pace.should_yield:
                await pace.maybe_yield()
            part.append(bytes(piece))
            size_bytes += len(piece)
        await self._write_pausable_part(part, 0)

    async def _write_pausable_part(self, pieces: list[bytes], left_bytes: int) -> None:
        """Calls ``write_part``, during which the server may call ``pause``."""
        self.writing_since_s = self.context.time()
        try:
            await self.write_part(pieces, left_bytes)
            if self._suspended_reservation_bytes:
                await self.reservation.wait_and_reserve(self._suspended_reservation_bytes)
        finally:
            self.writing_since_s = inf
            self.context.budget.paused_bytes -= self.paused_bytes
            self.paused_bytes = self._suspended_reservation_bytes = 0

    def pause(self) -> None:
        """Let the current write wait for its client without a time limit, if the memory for paused streams
        has room. The stream gives up its reservation meanwhile, so that it delays no large reads.

        The stream's waiting requests count, too. So call this again after each request: it may end the pause.
        """
        budget = self.context.budget
        sending_bytes = max(self.unsent_bytes, self.reservation.response_bytes)
        size_bytes = sending_bytes + self.reservation.received_bytes + QUEUED_BYTES
        other_bytes = budget.paused_bytes - self.paused_bytes
        self.paused_bytes = size_bytes if other_bytes + size_bytes <= budget.max_paused_bytes else 0
        budget.paused_bytes = other_bytes + self.paused_bytes
        if self.paused_bytes:
            self.was_paused = True
            self._suspended_reservation_bytes = max(
                self._suspended_reservation_bytes, self.reservation.reserved_bytes
            )
            self.reservation.release_reservation()

    async def write_part(self, pieces: list[bytes], left_bytes: int) -> None:
        """Writes the next pieces of a message, after which ``left_bytes`` follow.

        Sets ``is_mid_message``, and returns when the client has read nearly all.
        """
        raise NotImplementedError

    def finish(self, response: list[bytes], error: GrpcError | None) -> None:
        """Ends the call. ``response`` is encoded. It is [] after an ``error``, and after ``write``."""
        raise NotImplementedError


@lru_cache(maxsize=256)
def derive_etcd_id(*names: str) -> int:
    """Returns the id that etcd's clients see for a cluster or a member. It has 16 hex digits."""
    return int.from_bytes(sha256("/".join(names).encode()).digest()[:8]) >> 2 | 1 << 62
