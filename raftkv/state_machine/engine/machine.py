"""``KvMachine``, the deterministic state machine that applies log entries to the key-value store.

Start at ``apply_in_slices``. It decodes a log entry, removes expired leases and, unless the entry is a
duplicate, executes its commands in order. Invalid content never raises an exception: a malformed entry is
ignored, and a malformed command gets an error result.

Three mechanisms keep expensive commands from blocking the node:

- Methods that return ``Sliced`` are generators that yield every few milliseconds (``store/slices.py``).
- A command is rejected if its cost exceeds its ``WorkBudget`` (``commands/cost.py``).
- Once an entry has cost too much, its remaining commands are postponed: their node proposes them again. Some
  cheap commands are exempt.

Puts and deletes without a lease or TTL take fast paths that need no budget.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, assert_never, cast

from raftkv.base.addresses import EXIT_CONFIG
from raftkv.errors import FatalNodeError, UpgradeUnfinished
from raftkv.state_machine.commands.commands import (
    BatchableCommand,
    BatchCommand,
    BatchId,
    Command,
    Compact,
    CustomCommand,
    EtcdEnvelope,
    GrantLease,
    IdempotentCommand,
    KeepAlive,
    PurgeKeyHistory,
    RaiseFeatureLevel,
    RevokeLease,
    SequencedCommand,
    ShardingCommand,
    Tick,
    TrimHistory,
    UserCommand,
    decode,
    decode_batch,
    encode_batch,
    is_write_without_lease,
)
from raftkv.state_machine.commands.cost import (
    DEFAULT_WORK_LIMIT,
    OPERATION_COST,
    PLAIN_OPERATION_COST,
    BudgetExceeded,
    WorkBudget,
    format_over_budget_message,
    postponement_threshold_steps,
    read_cost,
    revocation_cost,
)
from raftkv.state_machine.commands.features import FEATURE_LEVEL
from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.commands.operations import Delete, Get, Operation, Put, Txn
from raftkv.state_machine.commands.results import (
    BatchResult,
    CompactResult,
    ConditionNotMet,
    DeleteResult,
    EmptyResult,
    GetResult,
    LeaseResult,
    MalformedResult,
    PostponedResult,
    PutResult,
    RejectedResult,
    RejectionCode,
    Result,
    RevokeResult,
)
from raftkv.state_machine.engine.etcd import execution, importing
from raftkv.state_machine.engine.etcd.state import ACCOUNTS_CHANGED_MARKER, ImportState
from raftkv.state_machine.engine.idempotency import (
    as_plain_write,
    bulk_execute_sequenced_writes,
    execute_once,
)
from raftkv.state_machine.engine.revision_times import RevisionTimeIndex
from raftkv.state_machine.engine.sharding import moves
from raftkv.state_machine.engine.sharding.state import GroupShardState
from raftkv.state_machine.engine.snapshot import StateExporter, StateRestorer
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.engine.txn import TxnExecutor, TxnFailed, make_no_such_lease_result
from raftkv.state_machine.idempotency.numbered_keys import SequencedKey
from raftkv.state_machine.store.fair_share import NO_USER
from raftkv.state_machine.store.ordered import Bucket
from raftkv.state_machine.store.row import unpack_item
from raftkv.state_machine.store.slices import Sliced, batched, run_to_completion
from raftkv.state_machine.store.store import PlainWrite

# After a snapshot replaces the store, each log entry frees this many of the old store's buckets (dicts of up
# to several hundred keys), in about 0.5 ms.
_BUCKETS_FREED_PER_ENTRY = 8

# Predefined because a union written inside an ``isinstance`` call would be rebuilt for every command.
_PutOrDelete = Put | Delete
_AtomicCommand = Operation | GrantLease

_Commands = Sequence[Command | MalformedResult]


class HistoryListener(Protocol):
    """Callbacks for a component that stores the history outside the state machine.

    The state machine's behavior never depends on the listener. Callbacks must not raise.
    """

    def on_snapshot_installed(self) -> None:
        """Handle the replacement of the state by a snapshot, which may leave a gap in the history."""
        ...

    def on_purge(self, key: bytes, prefix: bytes) -> None:
        """Erase the old versions of ``key`` and, unless ``prefix`` is empty, of all keys with that prefix."""
        ...


class KvMachine(MachineState):
    """The ``StateMachine`` implementation for the key-value store.

    While a long command is suspended, readers see the store as it was before that command. A ``BatchCommand``
    isn't atomic, so they may see some of its commands.
    """

    def __init__(self) -> None:
        super().__init__()
        # If true, other members have custom state that this node lacks. Not included in snapshots.
        self.has_skipped_custom_command = False
        # The per-command work limit that this node writes into the entries that it proposes.
        self.work_limit = DEFAULT_WORK_LIMIT
        # The source of the timestamps in those entries.
        self.wall_clock: Callable[[], int] = lambda: 0
        # The Unix timestamp of the entry being applied.
        self.entry_wall_ms = 0
        self.revision_times = RevisionTimeIndex()
        self.history_listener: HistoryListener | None = None
        # Buckets of the old store after a snapshot was installed. They are freed incrementally.
        self._buckets_to_free: list[Bucket] = []
        # Decides which commands to reject: the running etcd import, or else the shard state, if any.
        self._command_filter: GroupShardState | ImportState | None = None
        # The current entry's cost limit per command, and its total cost so far.
        self._command_work_limit = 0
        self._entry_cost = 0
        # The nonzero costs of the current entry's commands, keyed by position.
        self._command_costs: dict[int, int] = {}

    def check_command_supported(self, command: bytes) -> None:
        """Raise ``UpgradeUnfinished`` if an encoded command needs a feature level above the cluster's.

        The level never decreases, so a command that passes this check is still supported when it is applied.
        """
        # Except during an upgrade, the cluster supports every command that this release can encode.
        if self.feature_level >= FEATURE_LEVEL:
            return
        try:
            decoded = decode(command)
        except ValueError:
            # Every release rejects a malformed command when it applies it.
            return
        for part in decoded.walk():
            if part.feature_level > self.feature_level:
                raise UpgradeUnfinished(
                    f"{part.op} was not applied: it needs feature level {part.feature_level}, and "
                    f"this node has only seen the cluster reach level {self.feature_level}. Upgrade all "
                    "members, start those that are down, and try again",
                    retry_after_ms=1000,
                )

    def encode_batch(self, batch_id: BatchId, commands: Sequence[bytes]) -> bytes:
        return encode_batch(batch_id, commands, self.work_limit, self.wall_clock())

    def apply(self, time_ms: int, data: bytes) -> ApplyResult | None:
        """Apply a log entry without yielding. Intended for tools, which have no other work to interleave.

        Raises ``FatalNodeError`` (exit code 78) if the entry enables the features of a newer release.
        """
        return run_to_completion(self.apply_in_slices(time_ms, data))

    def apply_in_slices(self, time_ms: int, data: bytes) -> Sliced[ApplyResult | None]:
        """Apply a log entry, or return None if it is malformed.

        ``time_ms`` is the entry's cluster time: the replicated clock by which leases expire. A duplicate
        entry only advances the clocks and expires leases. Its ``ApplyResult.results`` is None.
        """
        try:
            entry = decode_batch(data)
        except ValueError:
            return None
        batch_id = entry.id
        self._command_work_limit = entry.work_limit
        self.entry_wall_ms = entry.wall_ms
        if self._buckets_to_free:
            del self._buckets_to_free[-_BUCKETS_FREED_PER_ENTRY:]
        # Reset these first, because a snapshot install may have interrupted the previous entry.
        self._entry_cost = 0
        self._command_costs = {}
        self.current_user = NO_USER
        is_new = self._record_batch_if_new(batch_id)
        self.revision_times.record(self.store.revision, entry.wall_ms)
        # Advance the clock that timestamps changes in the history.
        self.timeline.advance(entry.wall_ms, time_ms)
        yield from self._advance_time_and_expire_leases(time_ms)
        if not is_new:
            return ApplyResult(batch_id, None, self._entry_cost)
        results = yield from self._execute_commands(
            [_decode_command_or_error(command) for command in entry.commands]
        )
        return ApplyResult(batch_id, results, self._entry_cost, self._command_costs)

    # -- snapshots -----------------------------------------------------------------------------------------

    def export(self) -> StateExporter:
        return StateExporter(self)

    def create_restorer(self) -> StateRestorer[KvMachine]:
        # Finish freeing the old store, so that the old, current and incoming stores are never all in memory.
        self._buckets_to_free = []
        return StateRestorer(self._replace_state)

    def _replace_state(self, restored: MachineState) -> KvMachine:
        """Adopt the state restored from a snapshot, and rebuild everything derived from it."""
        self._buckets_to_free = self.store.replace_contents(restored.store).list_buckets()
        self.leases = restored.leases
        self.applied_batches = restored.applied_batches
        self.feature_level = restored.feature_level
        self.idempotency_keys = restored.idempotency_keys
        self.client_sessions = restored.client_sessions
        self.time_ms = restored.time_ms
        # Snapshots don't include logins, so carry them over.
        restored.etcd.logins = self.etcd.logins
        self.etcd = restored.etcd
        self.timeline = restored.timeline
        self.revision_times.clear()
        moves.load_shard_state(self)
        importing.reconcile_with_import_state(self)
        self._update_command_filter()
        if self.history_listener is not None:
            self.history_listener.on_snapshot_installed()
        return self

    # -- deduplication and lease expiry --------------------------------------------------------------------

    def _record_batch_if_new(self, batch_id: BatchId) -> bool:
        return self.applied_batches.record_if_new(batch_id)

    def _advance_time_and_expire_leases(self, time_ms: int) -> Sliced[None]:
        """Advance cluster time, and remove expired leases together with their keys.

        Expiry stops at half of the postponement threshold, to leave room for the entry's commands. Later
        entries remove the remaining expired leases, which can still be renewed until then. A lease is removed
        as a whole, so one with many keys can overshoot enough to postpone this entry's expensive commands.
        """
        self.time_ms = time_ms
        self.store.history.time_ms = time_ms
        self.store.history.free_compacted()
        while (
            self.leases.next_expiry_at_ms <= time_ms
            and self._entry_cost < postponement_threshold_steps(self._command_work_limit) // 2
        ):
            lease_id = self.leases.find_first_expired(time_ms)
            if lease_id is None:
                return
            self._entry_cost += OPERATION_COST
            yield from self._delete_lease_and_keys(lease_id)

    def _delete_lease_and_keys(self, lease_id: int) -> Sliced[int]:
        """Remove a lease, delete all of its keys in a single revision, and return the number of keys.

        The work budget doesn't limit this deletion.
        """
        store = self.store
        # In the store's format for changes, a key that maps to None is deleted.
        deletions: dict[bytes, None] = {}
        for keys in batched(store.leased_keys.iter_keys(lease_id), store.rows_per_slice):
            if deletions:
                yield
            deletions.update(dict.fromkeys(keys))
            self._entry_cost += revocation_cost(keys)
        if deletions:
            yield from store.commit_in_slices(deletions)
            # No cleanup is needed for the lease that just lost its keys, because it is removed next.
            store.emptied_leases.clear()
        self.leases.remove(lease_id)
        return len(deletions)

    def _update_command_filter(self) -> None:
        """Recompute ``_command_filter``, because an import or the shard state may have changed."""
        self._command_filter = self.etcd.last_import if self.etcd.last_import.is_running else self.shards

    # -- the main loop -------------------------------------------------------------------------------------

    def _execute_commands(
        self, commands: _Commands, shared_budget: WorkBudget | None = None
    ) -> Sliced[list[Result]]:
        """Execute the commands of a log entry, or of a ``BatchCommand``, which passes its ``shared_budget``.

        For speed, one user's adjacent puts and deletes without a condition, lease or TTL (``PlainWrite``) are
        executed in bulk, with the same effect as one by one. For example, ``[Put, Put, Delete, Txn, Put]``
        takes three iterations: the first three writes, the transaction, and the last write.
        """
        results: list[Result] = []
        # The commands in a ``BatchCommand`` inherit its user.
        default_user = self.current_user
        # Every command produces one result, so the result count is the position of the next command.
        while (position := len(results)) < len(commands):
            command = commands[position]
            if isinstance(command, MalformedResult):
                results.append(command)
                continue

            unwrapped: Command = command
            self.current_user = default_user
            if type(command) is UserCommand:
                unwrapped = command.command
                self.current_user = command.user

            command_filter = self._command_filter
            rejection = None if command_filter is None else command_filter.get_rejection_reason(unwrapped)
            if rejection is not None:
                results.append(self._build_rejection(*rejection))
                continue
            if (write := as_plain_write(unwrapped)) is not None:
                writes = self._collect_adjacent_plain_writes(write, commands, position, default_user)
                results += self._apply_plain_writes(writes)
                continue
            if type(unwrapped) is SequencedCommand:
                bulk_results = self._try_bulk_execute_sequenced_writes(unwrapped, commands, position)
                if bulk_results:
                    results += bulk_results
                    continue

            if type(command) is UserCommand and is_write_without_lease(unwrapped):
                # Drop the wrapper, which would make this cheap write need a budget, and risk postponement.
                command = unwrapped
            cost_before = self._entry_cost
            results.append((yield from self._execute_command(command, shared_budget)))
            is_top_level = shared_budget is None
            if is_top_level and self._entry_cost > cost_before:
                self._command_costs[position] = self._entry_cost - cost_before
        self.current_user = default_user
        return results

    def _collect_adjacent_plain_writes(
        self, first: PlainWrite, commands: _Commands, start: int, default_user: str
    ) -> list[PlainWrite]:
        """Return ``first``, from ``commands[start]``, and the same user's plain writes that follow it."""
        writes = [first]
        for position in range(start + 1, len(commands)):
            command = commands[position]
            user = default_user
            if type(command) is UserCommand:
                user = command.user
                command = command.command
            write = as_plain_write(command)
            if write is None or user != self.current_user:
                break
            command_filter = self._command_filter
            if (
                command_filter is not None
                and command_filter.get_rejection_reason(cast(Command, command)) is not None
            ):
                break
            writes.append(write)
        return writes

    def _try_bulk_execute_sequenced_writes(
        self, first: SequencedCommand, commands: _Commands, start: int
    ) -> list[Result]:
        """Execute ``first``, at position ``start``, in bulk with its client's following plain writes.

        Return an empty list if ``first`` isn't eligible for this fast path.
        """
        if as_plain_write(first.command) is None or self._is_entry_over_budget:
            return []
        return bulk_execute_sequenced_writes(
            self,
            first.client,
            self._iter_adjacent_sequenced_writes(first, commands, start),
            self._apply_plain_writes,
        )

    def _iter_adjacent_sequenced_writes(
        self, first: SequencedCommand, commands: _Commands, start: int
    ) -> Iterator[SequencedCommand]:
        """Yield ``first`` and its client's following writes. Lazy, because the caller stops at a retry."""
        yield first
        for position in range(start + 1, len(commands)):
            command = commands[position]
            # A ``SequencedCommand`` is never inside a ``BatchCommand``, so it has no user to inherit.
            user = NO_USER
            if type(command) is UserCommand:
                user = command.user
                command = command.command
            if type(command) is not SequencedCommand or as_plain_write(command.command) is None:
                return
            if command.client != first.client or user != self.current_user:
                return
            if (
                self._command_filter is not None
                and self._command_filter.get_rejection_reason(command) is not None
            ):
                return
            yield command

    def _apply_plain_writes(self, writes: list[PlainWrite]) -> list[Result]:
        """Apply writes to the store in bulk, and return one result per write."""
        results: list[Result] = []
        revision = self.store.revision
        for (_, value, _), version_or_count in zip(writes, self.store.apply_writes(writes), strict=True):
            if value is None:
                # A delete consumes a revision only if the key existed.
                deleted_count = version_or_count  # 0 or 1
                revision += deleted_count
                results.append(DeleteResult(deleted_count, revision))
            else:
                version = version_or_count
                revision += 1
                results.append(PutResult(revision, version))
        if self.store.emptied_leases:
            run_to_completion(self._remove_empty_implicit_leases())
        return results

    # -- single commands -----------------------------------------------------------------------------------

    def _execute_command(self, command: Command, shared_budget: WorkBudget | None = None) -> Sliced[Result]:
        """Execute one command. ``shared_budget`` belongs to the enclosing ``BatchCommand``, if any."""
        if isinstance(command, _PutOrDelete) and is_write_without_lease(command):
            result = self._apply_write_without_lease(command)
        elif shared_budget is None:
            result = yield from self._execute_or_postpone(command)
        else:
            result = yield from self._execute_with_shared_budget(command, shared_budget)
            yield from shared_budget.maybe_yield()
        if self.store.emptied_leases:
            yield from self._remove_empty_implicit_leases()
        return result

    @property
    def _is_entry_over_budget(self) -> bool:
        return self._entry_cost > postponement_threshold_steps(self._command_work_limit)

    def _execute_or_postpone(self, command: Command) -> Sliced[Result]:
        """Execute a command with a fresh budget, or postpone it if the entry has already cost too much.

        A ``KeepAlive`` isn't postponed, because its lease might expire. One that is wrapped with a user or an
        idempotency key isn't exempt, so nodes put keepalives first in an entry.
        """
        if self._is_entry_over_budget and type(command) is not KeepAlive:
            return PostponedResult(command)
        budget = WorkBudget(self._command_work_limit, self.store.rows_per_slice)
        result = yield from self._dispatch(command, budget)
        self._entry_cost += self._command_work_limit - budget.remaining_steps
        self._update_command_filter()
        return result

    def _execute_with_shared_budget(self, command: Command, budget: WorkBudget) -> Sliced[Result]:
        """Execute one command of a ``BatchCommand``. Small gets, which may be many, take a fast path."""
        if type(command) is Get:
            row = self.store.get_row(command.key)
            if row is None:
                return GetResult(None, self.store.revision)
            # A row (the packed value and metadata) under 1 KiB has no read cost.
            is_free_to_read = read_cost(len(row)) == 0
            if is_free_to_read and (size_bytes := len(row) + len(command.key)) <= budget.remaining_bytes:
                budget.remaining_bytes -= size_bytes
                return GetResult(unpack_item(row), self.store.revision)
        return (yield from self._dispatch(command, budget))

    def _apply_write_without_lease(self, command: Put | Delete) -> Result:
        """Execute a single put or delete. It may have a condition, but no lease or TTL."""
        store = self.store
        key = command.key
        if command.condition is not None and not command.condition.is_met(store.get_mod_revision(key)):
            return ConditionNotMet(store.get_mod_revision(key), store.revision)
        if isinstance(command, Delete):
            deleted = store.delete(key)
            return DeleteResult(int(deleted), store.revision)
        version = store.put(key, command.value, command.content_type)
        return PutResult(store.revision, version)

    def _remove_empty_implicit_leases(self) -> Sliced[None]:
        """Remove implicit leases (created for a single key's TTL) whose key is no longer attached."""
        emptied_lease_ids = self.store.emptied_leases
        key_counts = self.store.leased_keys.key_counts
        for slice_index, lease_ids in enumerate(batched(emptied_lease_ids, self.store.rows_per_slice)):
            if slice_index > 0:
                yield
            self.leases.remove_implicit([lease for lease in lease_ids if lease not in key_counts])
        emptied_lease_ids.clear()

    # -- command handlers ----------------------------------------------------------------------------------

    def _dispatch(self, command: Command, budget: WorkBudget) -> Sliced[Result]:
        """Call the handler for the command's type."""
        if isinstance(command, EtcdEnvelope):
            return (yield from self._execute_etcd_command(command, budget))
        if isinstance(command, _AtomicCommand):
            return (yield from self._execute_atomically(command, budget))
        match command:
            case SequencedCommand():
                key: SequencedKey | str = SequencedKey(
                    command.client, command.seq, command.oldest_pending_seq
                )
                return (
                    yield from execute_once(
                        self, key, command.fingerprint, command.command, self._execute_command
                    )
                )
            case IdempotentCommand():
                key = command.idempotency_key
                return (
                    yield from execute_once(
                        self, key, command.fingerprint, command.command, self._execute_command
                    )
                )
            case UserCommand():
                self.current_user = command.user
                result = yield from self._execute_command(command.command)
                self.current_user = NO_USER
                return result
            case BatchCommand():
                return (yield from self._execute_batch_command(command.commands, budget))
            case KeepAlive():
                renewed = self.leases.keep_alive(command.lease, self.time_ms)
                if renewed is None:
                    return make_no_such_lease_result(command.lease, self.store.revision)
                return LeaseResult(command.lease, renewed.ttl_ms, renewed.expires_at_ms)
            case RevokeLease():
                return (yield from self._revoke_lease(command.lease))
            case Tick():
                return EmptyResult(self.store.revision)
            case Compact() | TrimHistory():
                return self._compact(command)
            case PurgeKeyHistory():
                return self._purge_key_history(command.key, command.prefix)
            case RaiseFeatureLevel():
                return self._upgrade_feature_level(command.level)
            case ShardingCommand():
                return moves.execute_sharding_step(self, command.home_cluster_id, command.step)
            case CustomCommand():
                return self._execute_custom_command(command.data)
            case _:
                assert_never(command)

    def _execute_custom_command(self, command: bytes) -> Result:
        """Reject a custom command. ``CompositeMachine`` overrides this method to execute it."""
        self.has_skipped_custom_command = True
        return MalformedResult("this node has no custom state machine")

    def _execute_batch_command(
        self, commands: Sequence[BatchableCommand], budget: WorkBudget
    ) -> Sliced[Result]:
        """Execute a ``BatchCommand``, which holds the operations of one client request.

        ``PLAIN_OPERATION_COST`` is charged up front for every command, so plain writes and small gets still
        execute even if other commands use up the budget's steps.
        """
        try:
            budget.spend(PLAIN_OPERATION_COST * len(commands))
        except BudgetExceeded:
            return self._build_over_budget_rejection()
        results = yield from self._execute_commands(commands, budget)
        return BatchResult(tuple(results), self.store.revision)

    def _revoke_lease(self, lease_id: int) -> Sliced[Result]:
        if self.leases.get(lease_id) is None:
            return make_no_such_lease_result(lease_id, self.store.revision)
        deleted_count = yield from self._delete_lease_and_keys(lease_id)
        return RevokeResult(deleted_count, self.store.revision)

    def _upgrade_feature_level(self, level: int) -> Result:
        # Stop the node: later entries may contain commands that this release would skip, which would make its
        # state diverge.
        if level > FEATURE_LEVEL:
            raise FatalNodeError(
                f"the cluster uses features of a newer release of raftkv (feature level {level}; this "
                f"release supports {FEATURE_LEVEL}). Use the newer release. To go back to this one, restore "
                "a backup from before the upgrade",
                EXIT_CONFIG,
            )
        self.feature_level = max(self.feature_level, level)
        return EmptyResult(self.store.revision)

    def _execute_etcd_command(self, command: EtcdEnvelope, budget: WorkBudget) -> Sliced[Result]:
        try:
            return (yield from execution.execute(self, command.command, budget))
        except TxnFailed as failure:
            return failure.result
        except BudgetExceeded:
            return self._build_over_budget_rejection()

    def _execute_atomically(self, command: _AtomicCommand, budget: WorkBudget) -> Sliced[Result]:
        """Execute a command atomically: commit all of its effects, or roll them back on failure."""
        txn = TxnExecutor(self.store, self.leases, self.time_ms, budget, self.current_user)
        try:
            if isinstance(command, GrantLease):
                return txn.grant_lease(command.ttl_ms, command.lease, command.key)
            result = yield from txn.execute(command)
            # The only transactions allowed during an import are account changes (users, roles, tokens).
            if self.etcd.last_import.is_running or self._should_commit_without_revision(command):
                txn.commit_without_revision()
            else:
                yield from txn.commit()
        except TxnFailed as failure:
            txn.roll_back()
            return failure.result
        except BudgetExceeded:
            txn.roll_back()
            return self._build_over_budget_rejection()
        return result

    def _should_commit_without_revision(self, command: Operation) -> bool:
        """Return whether ``command`` should be committed without consuming a revision.

        As in etcd, this applies to account changes. However, they do consume a revision:

        - in a sharded store, where groups compare revisions to find the newer copy of the accounts;
        - at revision 0, because the first row needs revision 1, which is etcd's initial revision.
        """
        if type(command) is not Txn or not command.then:
            return False
        changes_accounts = command.then[-1] == ACCOUNTS_CHANGED_MARKER
        return changes_accounts and self.shards is None and self.store.revision > 0

    def _build_over_budget_rejection(self) -> RejectedResult:
        return self._build_rejection(
            RejectionCode.WORK_BUDGET_EXCEEDED, format_over_budget_message(self._command_work_limit)
        )

    def _compact(self, command: Compact | TrimHistory) -> Result:
        """Discard old in-memory history. Only ``Compact`` also covers the on-disk history."""
        history = self.store.history
        current_revision = self.store.revision
        if command.revision > current_revision:
            return self._build_rejection(
                RejectionCode.FUTURE_REVISION, f"the store is at revision {current_revision} only"
            )
        history.compact(command.revision)
        if isinstance(command, Compact):
            self.timeline.compacted_revision = max(self.timeline.compacted_revision, command.revision)
        return CompactResult(history.compacted_revision, current_revision)

    def _purge_key_history(self, key: bytes, prefix: bytes) -> Result:
        """Discard all in-memory history, and have the listener erase the keys' old versions from disk."""
        self.store.history.compact(self.store.revision)
        # Each purge gets its own revision, so that readers of the history can detect it by a change of
        # ``purged_revision``.
        self.store.revision += 1
        self.timeline.purged_revision = self.store.revision
        if self.history_listener is not None:
            self.history_listener.on_purge(key, prefix)
        return EmptyResult(self.store.revision)

    def _build_rejection(self, code: RejectionCode, detail: str) -> RejectedResult:
        return RejectedResult(code, detail, self.store.revision)


def _decode_command_or_error(command: memoryview) -> Command | MalformedResult:
    try:
        return decode(command)
    except ValueError as error:
        return MalformedResult(f"not a command: {error}")
