"""Checks that a response belongs to its command, and what only clients can see: leases that expire too early,
and an idempotency key with two different results. ``reference.py`` checks that results follow from the log.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from raftkv.consensus.types import InvariantViolation
from raftkv.sim.checks.commands import REUSED_LEASE, CommandGenerator, GeneratedCommand
from raftkv.sim.checks.reference import ReferenceChecker
from raftkv.sim.world.plan import SimulationPlan
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.commands.commands import Batch, Once, OnceForClient, UserCommand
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
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.history import CompactedError
from raftkv.state_machine.store.range_reader import RangeReader

# A lease may seem to end this much too early, because cluster time is in whole milliseconds, and a response
# may be sent one turn of the node's loop late.
LEASE_SLACK_MS = 3.0


class ResponseChecker:
    def __init__(
        self, world: SimWorld, plan: SimulationPlan, reference: ReferenceChecker, commands: CommandGenerator
    ) -> None:
        self._world = world
        self._plan = plan
        self._reference = reference
        self._commands = commands

        # ``_lease_until_ms`` has the earliest time at which each lease may end.
        self._lease_until_ms: dict[int, float] = {}
        self._lease_expired_ms: dict[int, float] = {}
        reference.model.on_lease_expired = self._on_lease_expired

    def check(self, command: GeneratedCommand, result: Any) -> int:
        """Checks a response, and returns its revision, or 0. Raises ``InvariantViolation``."""
        if isinstance(result, RejectedResult) and result.reason is RejectionCode.KEY_RELEASED:
            if not command.is_late:
                raise InvariantViolation("the client hasn't released the idempotency key")
            self._world.probes["late copy rejected"] += 1
            return result.revision
        if command.idempotency_key is not None:
            known = self._commands.first_results.setdefault(command.idempotency_key, result)
            if not _are_results_equivalent(known, result):
                raise InvariantViolation(f"the first result for the same idempotency key was {known}")
        sent = command.data
        if isinstance(sent, Once | OnceForClient):
            if command.idempotency_key is None:
                if not isinstance(result, RejectedResult) or result.reason is not RejectionCode.KEY_REUSED:
                    raise InvariantViolation("an idempotency key was accepted for another request")
                self._world.probes["idempotency key of another request refused"] += 1
                return result.revision
            sent = sent.command
        self._record_lease(command, sent, result)
        revision = getattr(result, "revision", 0)
        if not isinstance(result, LeaseResult) and revision < command.min_revision:
            raise InvariantViolation(f"real time: {command.min_revision} was acknowledged before the request")
        parts: Sequence[UserCommand] = sent.commands if isinstance(sent, Batch) else [sent]
        results = result.results if isinstance(sent, Batch) else (result,)
        for part, part_result in zip(parts, results or (), strict=results is not None):
            self._check_changes(command, part, part_result)
        return int(revision)

    def _check_changes(self, command: GeneratedCommand, part: UserCommand, result: Any) -> None:
        """Checks that the revision in ``result`` has all changes of ``part``.

        ``part`` is the command itself, or one command of its batch. It creates at most one revision.
        """
        if isinstance(result, MalformedResult):
            raise InvariantViolation("not a result of this operation")
        if isinstance(result, RejectedResult):
            self._world.probes[f"rejected: {result.reason}"] += 1
            return
        changed: dict[bytes, bytes | None] = {}
        _collect_expected_changes(changed, part, result)
        if not changed:
            return
        if result.revision <= command.min_revision:
            raise InvariantViolation(f"real time: {command.min_revision} was acknowledged before the request")
        found = self._reference.changes_at(result.revision)
        if any(found.get(key) != value for key, value in changed.items()):
            raise InvariantViolation(f"revision {result.revision} is {found!r}, not {changed!r}")

    def _record_lease(self, command: GeneratedCommand, sent: UserCommand, result: Any) -> None:
        match sent, result:
            case _, LeaseResult(lease=lease, ttl_ms=ttl_ms):
                pass
            case Put(ttl_ms=ttl_ms), PutResult(lease=lease) if ttl_ms:
                pass
            case _:
                return
        self._commands.recent_leases.append(lease)
        if lease != REUSED_LEASE:
            # A lease lasts at least for its TTL from the request on, by any clock.
            until_ms = command.started_ms + ttl_ms / (1 + self._plan.clock_drift) - LEASE_SLACK_MS
            self._lease_until_ms[lease] = max(self._lease_until_ms.get(lease, until_ms), until_ms)
            self._check_lease(lease)

    def _on_lease_expired(self, lease: int) -> None:
        """Called when the first node applies the end of a lease."""
        self._world.probes["lease ended"] += 1
        self._lease_expired_ms[lease] = self._world.now_ms
        self._check_lease(lease)

    def _check_lease(self, lease: int) -> None:
        ended_ms = self._lease_expired_ms.get(lease)
        until_ms = self._lease_until_ms.get(lease)
        if ended_ms is not None and until_ms is not None and ended_ms < until_ms:
            raise InvariantViolation(f"lease {lease} ended at {ended_ms:.0f} ms, before {until_ms:.0f} ms")

    def check_historical_read(self, machine: KvMachine) -> None:
        """Reads at a random recent revision, and compares the result with the reference."""
        now = machine.store.revision
        if not now:
            return
        random = self._world.random
        keys = self._reference.keys
        revision = random.randint(max(0, now - 30), now)
        key = self._commands.draw_key()
        try:
            item = machine.store.get_at(key, revision)
            reader = RangeReader(machine.store, revision, b"k", random.choice((None, b"l")))
            while not reader.catch_up():
                pass
            page = reader.read_page(1000)
        except CompactedError as compacted:
            if revision >= compacted.oldest:
                raise InvariantViolation(f"{revision} is refused, but {compacted.oldest} is kept") from None
            self._world.probes["history compacted"] += 1
            return
        self._world.probes["history read"] += 1
        expected = keys.version_at(key, revision)
        if (item.mod_revision, item.value) != expected[:2] if item else expected.value is not None:
            raise InvariantViolation(f"at revision {revision}, {key!r} is {item}, expected {expected}")
        then = {each: row[:2] for each, row in keys.versions_at(revision).items() if each.startswith(b"k")}
        if {each: (row.mod_revision, row.value) for each, row in page.items if each < b"l"} != then:
            raise InvariantViolation(f"at revision {revision}, the keys are {page.items}, expected {then}")


def _collect_expected_changes(changed: dict[bytes, bytes | None], command: UserCommand, result: Any) -> None:
    """Adds the changes that the revision of ``result`` must contain, as far as the response tells."""
    match command, result:
        case Put(key, value), PutResult():
            changed[key] = value
        case Increment(key), IncrementResult(value=value):
            changed[key] = b"%d" % value
        case Txn(_, then, otherwise), TxnResult(succeeded=succeeded, results=results):
            for each, its in zip(then if succeeded else otherwise, results or (), strict=results is not None):
                _collect_expected_changes(changed, each, its)
        # What other operations have written depends on the previous state, so their keys aren't checked.
        case _ if isinstance(command, Operation):
            for start, end, *_ in (span for span in command.spans() if span.writes):
                for key in [key for key in changed if start <= key and (end is None or key < end)]:
                    del changed[key]


def _are_results_equivalent(one: Any, other: Any) -> bool:
    """Whether two results may belong to the same command.

    A retry may lack the results of the single operations, because the store doesn't keep large results.
    """
    are_sequences = all(isinstance(each, TxnResult | BatchResult) for each in (one, other))
    if are_sequences and None in (one.results, other.results):
        one = replace(one, results=None)
        other = replace(other, results=None)
    return bool(one == other)
