"""Simulated clients that write, read, delete and watch through random nodes, and check every response.

Results have revisions, which give a total order, so linearizability can be checked without a search:

- If a write changes a key, its revision is higher than every revision that was acknowledged before the write
  started.
- A read's revision is at least as high as every revision that was acknowledged before the read started, and
  the read returns the value at its revision.
- A write that was reported as not applied never takes effect.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import NamedTuple

from raftkv.consensus.types import InvariantViolation, NodeId
from raftkv.errors import Outcome, RaftkvError, UpgradeUnfinished
from raftkv.sim.checks.commands import CommandGenerator, GeneratedCommand
from raftkv.sim.checks.reference import decode_row
from raftkv.sim.checks.responses import ResponseChecker
from raftkv.sim.node.context import SimClusterContext
from raftkv.sim.node.server import SimServer
from raftkv.state_machine.commands.commands import IdempotentCommand, RequestCommand, SequencedCommand, encode
from raftkv.state_machine.commands.operations import Condition, ConditionKind, Delete, Put
from raftkv.state_machine.commands.results import ConditionNotMet, DeleteResult, PutResult
from raftkv.state_machine.store.history import CompactedError

# Tolerance for late responses, because a node needs an event loop iteration to act on a deadline.
MAX_LATE_MS = 1.0

# A read that completes this quickly must have used the leader lease, because a heartbeat round takes longer.
MAX_LEASE_READ_MS = 0.05

# The client number for a standalone request, which isn't followed by another.
ONE_SHOT_CLIENT = -1

# Probability that a client chooses among all servers, including those that don't accept requests.
_ANY_SERVER_PROBABILITY = 0.02

# The fraction of plain writes that are deletes.
_DELETE_PROBABILITY = 0.2

# Probability that the watcher stays with its last server, instead of choosing one at random.
_SAME_SERVER_PROBABILITY = 0.5


class _AcknowledgedRevision(NamedTuple):
    """A response that reported a higher revision than all earlier responses."""

    acknowledged_at_ms: float
    revision: int


@dataclass(slots=True)
class ClientRequest:
    """A request, with the state at its start that is needed to check the response."""

    number: int
    client: int
    key: bytes
    is_read: bool

    # The highest revision that had been acknowledged when the request started.
    min_revision: int

    commit_index_at_start: int
    server: SimServer
    started_at_ms: float
    timeout_at_ms: float  # by the server's clock

    # Whether this is a read that may be served under the leader lease.
    by_lease: bool

    # None for a read or a delete.
    value: bytes | None = None

    # Set only for writes other than plain puts and deletes.
    generated_command: GeneratedCommand | None = None

    # Whether the request was rejected because it needs a higher feature level.
    awaits_upgrade: bool = False

    # "ok", "not_applied" or "unknown"; empty while the request is pending.
    outcome: str = ""

    def __str__(self) -> str:
        if self.generated_command is not None:
            return f"c{self.client} #{self.number} {self.generated_command.operation_name}"
        kind = "delete" if self.value is None else "put"
        if self.is_read:
            kind = "get by lease" if self.by_lease else "get"
        return f"c{self.client} #{self.number} {kind} {self.key.decode()}"


class KeyValueWorkload:
    """The clients of one cluster. Each client has at most one request in flight."""

    def __init__(self, context: SimClusterContext, servers: Mapping[NodeId, SimServer]) -> None:
        self._context = context
        self._servers = servers
        self._world = context.world
        self._plan = context.plan
        # An independent model of the store, which knows the correct state at every revision.
        self._reference = context.reference_checker
        # The requests in flight, by request number.
        self.pending: dict[int, ClientRequest] = {}
        self._request_count = 0
        self.outcomes: dict[str, int] = {"ok": 0, "not_applied": 0, "unknown": 0}

        # Oldest first. The initial item ensures that every lookup by time finds one.
        self._acknowledgments = [_AcknowledgedRevision(acknowledged_at_ms=float("-inf"), revision=0)]
        self._not_applied_writes: list[ClientRequest] = []

        # The last observed ``mod_revision`` of each key.
        self._mod_revisions: dict[bytes, int] = {}
        self._command_generator = CommandGenerator(context.world, context.plan)
        self._response_checker = ResponseChecker(
            context.world, context.plan, context.reference_checker, self._command_generator
        )

        # Maximum padding added to the values of plain puts.
        self.max_padding_bytes = context.plan.max_value_bytes
        self._is_stopped = False

    @property
    def _highest_acknowledged_revision(self) -> int:
        """The highest revision that any response has reported so far."""
        return self._acknowledgments[-1].revision

    def start(self) -> None:
        for client in range(self._plan.client_count):
            self._schedule_next_request(client)

    def stop(self) -> None:
        """Stop sending new requests."""
        self._is_stopped = True

    def _schedule_next_request(self, client: int) -> None:
        think_ms = self._world.random.expovariate(1 / self._plan.think_ms)
        self._world.call_later(think_ms, partial(self._send_next_request, client))

    def _send_next_request(self, client: int) -> None:
        if not self._is_stopped:
            random = self._world.random
            servers = [server for server in self._servers.values() if server.accepts_requests]
            if not servers or random.random() < _ANY_SERVER_PROBABILITY:
                servers = list(self._servers.values())
            self.send_random_request(client, random.choice(servers), self._plan.request_timeout_ms)

    def send_random_request(
        self, client: int, server: SimServer, timeout_ms: float, *, is_read: bool | None = None
    ) -> ClientRequest:
        """Send a random request to ``server``. ``is_read`` forces a read or a write, unless it is None.

        When it finishes, the client's next request is scheduled, unless ``client`` is ``ONE_SHOT_CLIENT``.
        """
        random = self._world.random
        plan = self._plan
        if is_read is None:
            is_read = random.random() < plan.read_fraction
        self._request_count += 1
        request = ClientRequest(
            number=self._request_count,
            client=client,
            key=b"k%d" % random.randrange(plan.key_count),
            is_read=is_read,
            min_revision=self._highest_acknowledged_revision,
            commit_index_at_start=len(self._context.safety_checker.committed),
            server=server,
            started_at_ms=self._world.now_ms,
            timeout_at_ms=server.monotonic_ms + timeout_ms,
            by_lease=is_read and plan.lease_read_fraction > 0 and random.random() < plan.lease_read_fraction,
        )
        command = None if is_read else self._prepare_random_write(request)
        self._world.trace(f"{request} at {server.name}")
        node = server.node
        if node is None or not server.accepts_requests:
            self._finish_request(request, "not_applied")
            return request
        if not node.is_reported_freshness_valid():
            raise InvariantViolation(f"freshness: {server.name} claims to be more up to date than it is")
        self._check_bounded_staleness(server)
        self.pending[request.number] = request
        try:
            deadline = request.timeout_at_ms / 1000
            if command is None:
                response = node.service.read_barrier(deadline, by_lease=request.by_lease)
            else:
                response = node.service.propose(encode(command), deadline)
        except RaftkvError as error:
            self._handle_result(request, error)
        else:
            asyncio.ensure_future(response).add_done_callback(partial(self._on_response, request))
        return request

    def _check_bounded_staleness(self, server: SimServer) -> None:
        """Check that the server has every revision acknowledged before it last proved to be up to date.

        For example, if revision 7 was acknowledged at 100 ms and revision 9 at 130 ms, a server that was up
        to date at 120 ms must have revision 7.
        """
        assert server.replica is not None
        up_to_date_at_ms = server.to_world_ms(server.replica.proven_up_to_date_at_ms)
        earlier_count = bisect_right(
            self._acknowledgments, up_to_date_at_ms, key=lambda ack: ack.acknowledged_at_ms
        )
        required_revision = self._acknowledgments[earlier_count - 1].revision
        if server.machine.store.revision < required_revision:
            raise InvariantViolation(f"bounded staleness: {server.name} lacks revision {required_revision}")

    def _record_acknowledged_revision(self, revision: int) -> None:
        if revision > self._highest_acknowledged_revision:
            self._acknowledgments.append(_AcknowledgedRevision(self._world.now_ms, revision))

    def _prepare_random_write(
        self, request: ClientRequest
    ) -> RequestCommand | IdempotentCommand | SequencedCommand:
        """Return a random write command, and record in ``request`` what it writes."""
        random = self._world.random
        key = request.key
        # Some writes use features beyond plain puts and deletes, such as transactions.
        if random.random() < self._plan.features.write_fraction:
            generated = self._command_generator.draw_command(request.min_revision, self._mod_revisions)
            request.generated_command = generated
            request.value = generated.unique_value
            return generated.payload
        condition = None
        if random.random() < self._plan.conditional_write_fraction:
            kind = random.choice(list(ConditionKind))
            needs_revisions = kind in (ConditionKind.REVISION_IN, ConditionKind.REVISION_NOT_IN)
            revisions = (self._mod_revisions.get(key, 0),) if needs_revisions else ()
            condition = Condition(kind, revisions)
        if random.random() < _DELETE_PROBABILITY:
            return Delete(key, condition)
        size = random.randint(0, self.max_padding_bytes)
        padding = random.choice((bytes(size), random.randbytes(size), b"x" * size))
        # The request number makes each value unique, which ``check_rejected_writes_had_no_effect`` relies on.
        request.value = b"%d:" % request.number + padding
        return Put(key, request.value, condition=condition)

    def _on_response(self, request: ClientRequest, response: asyncio.Future[object]) -> None:
        error = response.exception()
        # If the state machine rejected the command, as for an unmet condition, the error carries the state
        # machine's result. Check that result instead of the error.
        rejection_result = error.result if isinstance(error, RaftkvError) else None
        if rejection_result:
            self._handle_result(request, rejection_result)
        elif error:
            self._handle_result(request, error)
        else:
            self._handle_result(request, response.result())

    def _handle_result(self, request: ClientRequest, result: object) -> None:
        server = request.server
        if self.pending.pop(request.number, None) is None:
            raise InvariantViolation(f"{request} is answered twice")
        try:
            late_ms = server.monotonic_ms - request.timeout_at_ms
            was_paused = server.resumed_at_ms >= request.started_at_ms
            if late_ms > MAX_LATE_MS and not was_paused:
                raise InvariantViolation(f"answered {late_ms} ms after its timeout")
            outcome = self._check_and_record_result(request, result)
        except InvariantViolation as violation:
            raise InvariantViolation(f"{request} at {server.name}: {result}: {violation}") from None
        self._finish_request(request, outcome)

    def on_server_exit(self, server: SimServer) -> None:
        """Finish the requests that are pending on ``server`` with an unknown outcome."""
        for request in list(self.pending.values()):
            if request.server is server:
                del self.pending[request.number]
                self._finish_request(request, "unknown")

    def _finish_request(self, request: ClientRequest, outcome: str) -> None:
        request.outcome = outcome
        self.outcomes[outcome] += 1
        if outcome == "not_applied" and request.value is not None:
            self._not_applied_writes.append(request)
        if request.generated_command is not None:
            self._command_generator.on_attempt_finished(request.generated_command, outcome)
        self._world.trace(f"{request} {outcome}")
        if request.client != ONE_SHOT_CLIENT:
            self._schedule_next_request(request.client)

    def _check_and_record_result(self, request: ClientRequest, result: object) -> str:
        """Check a result, and return the request's outcome."""
        min_revision = request.min_revision
        match result:
            case RaftkvError(outcome=Outcome.UNKNOWN):
                # Probes count how often the run reaches rare situations.
                self._world.probes["request unknown"] += 1
                if request.is_read:
                    raise InvariantViolation("a read can't have an unknown outcome")
                return "unknown"
            case RaftkvError():
                self._world.probes["request not applied"] += 1
                request.awaits_upgrade = isinstance(result, UpgradeUnfinished)
                return "not_applied"
            case None if request.is_read:
                # A read barrier completes without a result.
                revision = self._read_and_check_key(request)
            case _ if request.generated_command is not None:
                revision = self._response_checker.check(request.generated_command, result)
            case PutResult(revision=revision):
                self._check_write(request, revision)
                self._mod_revisions[request.key] = revision
            case DeleteResult(deleted=1, revision=revision):
                self._check_write(request, revision)
            case DeleteResult(revision=revision) if revision >= min_revision:
                # The key didn't exist, so nothing changed.
                pass
            case ConditionNotMet(mod_revision=mod_revision, revision=revision):
                self._world.probes["condition refused"] += 1
                if (
                    revision < min_revision
                    or self._reference.model_keys.version_at(request.key, revision).mod_revision
                    != mod_revision
                ):
                    raise InvariantViolation(
                        f"the condition was checked in an older state than {min_revision}"
                    )
                self._mod_revisions[request.key] = mod_revision
            case _:
                raise InvariantViolation(f"not a result of this request after revision {min_revision}")
        self._record_acknowledged_revision(revision)
        return "ok"

    def _check_write(self, request: ClientRequest, revision: int) -> None:
        if revision <= request.min_revision:
            raise InvariantViolation(f"real time: {request.min_revision} was acknowledged before the request")
        changes = self._reference.values_changed_at(revision)
        if changes != {request.key: request.value}:
            raise InvariantViolation(f"revision {revision} doesn't match the write: it changed {changes!r}")

    def _read_and_check_key(self, request: ClientRequest) -> int:
        """Read the key now that the read barrier has completed, check it, and return the store's revision."""
        server = request.server
        store = request.server.machine.store
        if store.revision < request.min_revision:
            raise InvariantViolation(
                f"linearizable reads: {store.revision} is older than {request.min_revision}"
            )
        assert server.replica is not None
        if server.replica.last_applied < request.commit_index_at_start:
            raise InvariantViolation(
                f"linearizable reads: entry {request.commit_index_at_start} isn't applied"
            )
        item = store.get(request.key)
        actual = (0, None) if item is None else (item.mod_revision, item.value)
        expected = self._reference.model_keys.version_at(request.key, store.revision)
        if actual != (expected.mod_revision, expected.value):
            raise InvariantViolation(f"reads {actual!r}, expected {expected!r}")
        self._mod_revisions[request.key] = expected.mod_revision
        self._response_checker.check_historical_read(server.name, store)
        self._record_read_coverage(request)
        return store.revision

    def _record_read_coverage(self, request: ClientRequest) -> None:
        """Count the read in the run's coverage counters, according to how it was served."""
        elapsed_ms = self._world.now_ms - request.started_at_ms
        has_peers = self._plan.size > 1
        if request.by_lease and request.server.is_leader and has_peers:
            used_lease = elapsed_ms < MAX_LEASE_READ_MS
            self._world.probes["read under the lease"] += int(used_lease)
        elif request.by_lease:
            self._world.probes["lease read requested"] += 1
        is_late = elapsed_ms > self._plan.replica_limits.resend_ms
        self._world.probes["read confirmed late"] += int(is_late)

    def check_rejected_writes_had_no_effect(self) -> None:
        """Check, at the end of a run, that no value of a write reported as not applied was ever stored."""
        for request in self._not_applied_writes:
            if request.value is not None and self._reference.model.was_value_written(request.value):
                raise InvariantViolation(f"{request} was reported as not applied, but it was")


class WatchWorkload:
    """A watcher that switches between nodes, and must see every uncompacted change once and in order."""

    def __init__(self, context: SimClusterContext, servers: Mapping[NodeId, SimServer]) -> None:
        self._context = context
        self._servers = servers
        self._world = context.world
        self._expected_history = context.reference_checker.model_keys

        # The last revision that the client has seen, or None before its first poll.
        self._last_revision: int | None = None
        self._last_server: SimServer | None = None

    def start(self) -> None:
        self._schedule_next_poll()

    def _schedule_next_poll(self) -> None:
        self._world.call_later(
            self._world.random.expovariate(1 / self._context.plan.features.watch_interval_ms),
            self._on_poll_timer,
        )

    def _on_poll_timer(self) -> None:
        self._schedule_next_poll()
        random = self._world.random
        servers = [server for server in self._servers.values() if server.accepts_requests]
        if servers:
            keeps_server = self._last_server in servers and random.random() < _SAME_SERVER_PROBABILITY
            server = self._last_server if keeps_server else random.choice(servers)
            assert server is not None
            self.poll_changes(server, max_revisions=random.choice((1, 3, 1000)))

    def poll_changes(self, server: SimServer, max_revisions: int) -> None:
        """Read and check the next changes from ``server``, up to ``max_revisions`` revisions."""
        history = server.machine.store.history
        if self._last_revision is None:
            self._last_revision = history.compacted_revision
        elif server is not self._last_server:
            self._world.probes["watch resumed elsewhere"] += 1
        self._last_server = server
        since_revision = self._last_revision
        try:
            new_changes = list(history.changes_since(since_revision))
        except CompactedError as error:
            self._world.probes["watch compacted"] += 1
            if since_revision >= error.oldest_revision or error.oldest_revision != history.compacted_revision:
                raise InvariantViolation(
                    f"watch: {server.name} has wrongly compacted {since_revision}"
                ) from None
            self._last_revision = error.oldest_revision
            return
        # Each change is (revision, key, old encoded item, new encoded item).
        for _, key, _, _ in new_changes[-1:]:
            # A watch of one key may skip the changes of other keys, but none of its own.
            found = [
                change for change in history.search(since_revision, key, key + b"\0") if change[1] == key
            ]
            if found != [change for change in new_changes if change[1] == key]:
                raise InvariantViolation(f"watch: {server.name} skips changes of {key!r}")
        changes_by_revision = groupby(new_changes, key=lambda change: change[0])
        for checked_count, (revision, changes) in enumerate(changes_by_revision):
            if checked_count == max_revisions:
                return
            events = [(key, decode_row(old), decode_row(new)) for _, key, old, new in changes]
            self._check_events(server, self._last_revision, revision, events)
            self._last_revision = revision
        if self._model_has_changes(after=self._last_revision, through=server.machine.store.revision):
            raise InvariantViolation(
                f"watch: {server.name} doesn't send its changes after {self._last_revision}"
            )

    def _model_has_changes(self, *, after: int, through: int) -> bool:
        """Return whether any revision in the range changed a key, according to the model."""
        # ``changes[0]`` holds the changes of revision 1.
        return any(self._expected_history.changes[after:through])

    def _check_events(
        self, server: SimServer, last_revision: int, revision: int, events: Sequence[object]
    ) -> None:
        """Check that ``events`` match the first revision after ``last_revision`` that has changes."""
        if self._model_has_changes(after=last_revision, through=revision - 1):
            raise InvariantViolation(
                f"watch: {server.name} omits changes between {last_revision} and {revision}"
            )
        expected = [
            (key, old, new)
            for _, key, old, new in self._expected_history.changes_between(revision - 1, revision)
        ]
        if revision <= last_revision or events != expected:
            raise InvariantViolation(
                f"watch: {server.name} sends {events} at {revision}, expected {expected}"
            )
