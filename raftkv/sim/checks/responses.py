"""Client-side checks of responses.

A response must match the command that was sent. This module also detects violations that only clients can
observe: a lease that expires too early, and an idempotency key with two different results. ``reference.py``
checks that the results follow from the log.

``world.probes`` are coverage counters, which show how often a run reaches each situation.
"""

from typing import Any

from msgspec.structs import replace

from raftkv.consensus.types import InvariantViolation, NodeId
from raftkv.sim.checks.commands import REUSED_LEASE_ID, CommandGenerator, GeneratedCommand
from raftkv.sim.checks.reference import ReferenceModelChecker
from raftkv.sim.world.plan import SimulationPlan
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.commands.commands import (
    BatchCommand,
    IdempotentCommand,
    RequestCommand,
    SequencedCommand,
)
from raftkv.state_machine.commands.operations import Increment, Operation, Put, Txn
from raftkv.state_machine.commands.results import (
    BatchResult,
    IncrementResult,
    LeaseResult,
    MalformedResult,
    PutResult,
    RejectedResult,
    RejectionCode,
    TxnResult,
)
from raftkv.state_machine.store.history import CompactedError
from raftkv.state_machine.store.range_reader import RangeReader
from raftkv.state_machine.store.store import Store

# Tolerance for a lease that appears to expire early. Cluster time is rounded to whole milliseconds, and a
# response may be sent one turn late.
LEASE_EXPIRY_TOLERANCE_MS = 3.0

# Historical reads go back by at most this many revisions.
_MAX_REVISIONS_BACK = 30

# ``CommandGenerator.draw_key`` returns keys with this prefix, all of which sort before ``_KEY_PREFIX_END``.
_KEY_PREFIX = b"k"
_KEY_PREFIX_END = b"l"

# Large enough for one page to hold all keys with ``_KEY_PREFIX``.
_PAGE_LIMIT = 1000


class ResponseChecker:
    """A checker for the responses to ``CommandGenerator``'s commands, and for reads of old revisions."""

    def __init__(
        self,
        world: SimWorld,
        plan: SimulationPlan,
        reference: ReferenceModelChecker,
        command_generator: CommandGenerator,
    ) -> None:
        self._world = world
        self._plan = plan
        self._reference = reference
        self._command_generator = command_generator

        # The earliest time at which each lease may expire.
        self._guaranteed_until_ms: dict[int, float] = {}
        # When each lease actually expired.
        self._expired_at_ms: dict[int, float] = {}
        reference.model.on_lease_expired = self._on_lease_expired
        # A touch has shortened these leases, which voids their earlier guarantees.
        self._shortened_leases: set[int] = set()
        reference.model.on_ttl_shortened = self._shortened_leases.add
        # The revision of each node's latest listing.
        self._listing_revisions: dict[NodeId, int] = {}

    def check(self, request: GeneratedCommand, result: Any) -> int:
        """Check a response, and return its revision (0 if it has none). Raises ``InvariantViolation``.

        Also records granted leases and the first result for each idempotency key.
        """
        if isinstance(result, RejectedResult) and result.reason is RejectionCode.IDEMPOTENCY_KEY_RELEASED:
            # A client releases an idempotency key when it stops retrying. Only a delayed duplicate of its
            # request can arrive after that.
            if not request.is_late_duplicate:
                raise InvariantViolation("the client hasn't released the idempotency key")
            self._world.probes["late copy rejected"] += 1
            return result.revision
        if request.idempotency_key is not None:
            first_result = self._command_generator.first_results.setdefault(request.idempotency_key, result)
            if not _are_results_equivalent(first_result, result):
                raise InvariantViolation(f"the first result for the same idempotency key was {first_result}")
        sent_command = request.payload
        # These two types wrap a command with an idempotency key.
        if isinstance(sent_command, IdempotentCommand | SequencedCommand):
            # ``idempotency_key`` is None if the generator has deliberately reused another request's key.
            if request.idempotency_key is None:
                if (
                    not isinstance(result, RejectedResult)
                    or result.reason is not RejectionCode.IDEMPOTENCY_KEY_REUSED
                ):
                    raise InvariantViolation("an idempotency key was accepted for another request")
                self._world.probes["idempotency key of another request refused"] += 1
                return result.revision
            sent_command = sent_command.command
        self._track_granted_lease(request, sent_command, result)
        revision = getattr(result, "revision", 0)
        # Linearizability requires real-time order: a response must not be older than ``min_revision``, the
        # highest revision acknowledged before the request was first sent.
        if not isinstance(result, LeaseResult) and revision < request.min_revision:
            raise InvariantViolation(f"real time: {request.min_revision} was acknowledged before the request")
        if isinstance(sent_command, BatchCommand):
            # ``results`` is None if this is a retry, and the results were too large to store.
            if result.results is not None:
                for command, command_result in zip(sent_command.commands, result.results, strict=True):
                    self._check_revision_contains_writes(request, command, command_result)
        else:
            self._check_revision_contains_writes(request, sent_command, result)
        return int(revision)

    def _check_revision_contains_writes(
        self, request: GeneratedCommand, sent_command: RequestCommand, result: Any
    ) -> None:
        """Check that the revision in ``result`` contains the puts and increments of ``sent_command``.

        A command creates at most one revision. For a batch, call this for each of its commands.
        """
        if isinstance(result, MalformedResult):
            raise InvariantViolation("not a result of this operation")
        if isinstance(result, RejectedResult):
            self._world.probes[f"rejected: {result.reason}"] += 1
            return
        expected: dict[bytes, bytes | None] = {}
        _collect_expected_changes(expected, sent_command, result)
        if not expected:
            return
        if result.revision <= request.min_revision:
            raise InvariantViolation(f"real time: {request.min_revision} was acknowledged before the request")
        actual = self._reference.values_changed_at(result.revision)
        if any(actual.get(key) != value for key, value in expected.items()):
            raise InvariantViolation(f"revision {result.revision} is {actual!r}, not {expected!r}")

    def _track_granted_lease(
        self, request: GeneratedCommand, sent_command: RequestCommand, result: Any
    ) -> None:
        """Record the earliest permitted expiry of the lease that ``result`` grants or renews, if any."""
        if isinstance(result, LeaseResult):
            ttl_ms = result.ttl_ms
        elif isinstance(sent_command, Put) and isinstance(result, PutResult) and sent_command.ttl_ms:
            # A put with a TTL creates its own lease.
            ttl_ms = sent_command.ttl_ms
        else:
            return
        lease = result.lease
        self._command_generator.recent_leases.append(lease)
        # Clients grant ``REUSED_LEASE_ID`` repeatedly, so that id doesn't identify a single lease.
        if lease != REUSED_LEASE_ID:
            # A lease must last for its TTL from the time of the request, as measured by the fastest clock.
            until_ms = (
                request.first_sent_at_ms + ttl_ms / (1 + self._plan.clock_drift) - LEASE_EXPIRY_TOLERANCE_MS
            )
            self._guaranteed_until_ms[lease] = max(self._guaranteed_until_ms.get(lease, until_ms), until_ms)
            self._check_no_early_expiry(lease)

    def _on_lease_expired(self, lease: int) -> None:
        """Record and check a lease's expiry time when the first node applies the expiry."""
        self._world.probes["lease ended"] += 1
        self._expired_at_ms[lease] = self._world.now_ms
        self._check_no_early_expiry(lease)

    def _check_no_early_expiry(self, lease: int) -> None:
        if lease in self._shortened_leases:
            return
        expired_at_ms = self._expired_at_ms.get(lease)
        until_ms = self._guaranteed_until_ms.get(lease)
        if expired_at_ms is not None and until_ms is not None and expired_at_ms < until_ms:
            raise InvariantViolation(
                f"lease {lease} ended at {expired_at_ms:.0f} ms, before {until_ms:.0f} ms"
            )

    def check_historical_read(self, node: NodeId, store: Store) -> None:
        """Read a key and a range at a random recent revision, and compare the results with the model.

        Also read a later page of the node's previous listing, which reuses that listing's cached changes.
        """
        if not store.revision:
            return
        random = self._world.random
        revision = random.randint(max(0, store.revision - _MAX_REVISIONS_BACK), store.revision)
        key = self._command_generator.draw_key()
        previous_revision = self._listing_revisions.get(node)
        if previous_revision is not None and previous_revision >= store.history.compacted_revision:
            self._check_range(store, previous_revision, key, _KEY_PREFIX_END)
            self._world.probes["listing continued"] += 1
        try:
            item = store.get_at_revision(key, revision)
            self._check_range(store, revision, _KEY_PREFIX, random.choice((None, _KEY_PREFIX_END)))
        except CompactedError as compacted:
            if revision >= compacted.oldest_revision:
                raise InvariantViolation(
                    f"a read at {revision} fails as compacted, but revision {compacted.oldest_revision} is "
                    "retained"
                ) from None
            self._world.probes["history compacted"] += 1
            return
        self._listing_revisions[node] = revision
        self._world.probes["history read"] += 1

        expected = self._reference.model_keys.version_at(key, revision)
        if item:
            is_correct = (item.mod_revision, item.value) == (expected.mod_revision, expected.value)
        else:
            is_correct = expected.value is None
        if not is_correct:
            raise InvariantViolation(f"at revision {revision}, {key!r} is {item}, expected {expected}")

    def _check_range(self, store: Store, revision: int, start: bytes, end: bytes | None) -> None:
        """List and count a range through the node's cache, as a client's request does."""
        reader = RangeReader(store, revision, start, end, use_cache=True)
        # The reader must first process all changes since ``revision``, a few per call.
        while not reader.catch_up():
            pass
        page = reader.read_page(_PAGE_LIMIT)
        expected_rows = {
            key: (row.mod_revision, row.value)
            for key, row in self._reference.model_keys.versions_at(revision).items()
            if start <= key < _KEY_PREFIX_END
        }
        actual_rows = {
            key: (row.mod_revision, row.value) for key, row in page.items if end or key < _KEY_PREFIX_END
        }
        if actual_rows != expected_rows:
            raise InvariantViolation(
                f"at revision {revision}, the keys are {page.items}, expected {expected_rows}"
            )
        if page.resume_key is None and reader.count() != len(page.items):
            raise InvariantViolation(
                f"at revision {revision}, the count is {reader.count()}, but the keys are {page.items}"
            )


def _collect_expected_changes(
    expected: dict[bytes, bytes | None], command: RequestCommand, result: Any
) -> None:
    """Add to ``expected`` the changes that can be inferred from ``command`` and its ``result``."""
    match command, result:
        case Put(key, value), PutResult():
            expected[key] = value
        case Increment(key), IncrementResult(value=value):
            expected[key] = b"%d" % value
        case Txn(_, then, otherwise), TxnResult(succeeded=succeeded, results=results):
            branch = then if succeeded else otherwise
            if results is not None:
                for operation, operation_result in zip(branch, results, strict=True):
                    _collect_expected_changes(expected, operation, operation_result)
        # The effect of any other operation depends on the previous state, so skip the keys it may write.
        case _ if isinstance(command, Operation):
            written_spans = [(span.start, span.end) for span in command.spans() if span.writes]
            for start, end in written_spans:
                affected_keys = [key for key in expected if start <= key and (end is None or key < end)]
                for key in affected_keys:
                    del expected[key]


def _are_results_equivalent(first: Any, second: Any) -> bool:
    """Return whether two results can belong to the same command.

    The response to a retry may lack the per-operation results, because large results aren't stored.
    """
    are_compound = all(isinstance(result, TxnResult | BatchResult) for result in (first, second))
    if are_compound and None in (first.results, second.results):
        first = replace(first, results=None)
        second = replace(second, results=None)
    return bool(first == second)
