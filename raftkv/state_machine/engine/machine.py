"""The replicated key-value store: a state machine whose state depends only on the log.

``apply`` never raises because of an entry's content: every committed entry gives the same result on every
node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, assert_never, cast

from raftkv.base.addresses import EXIT_CONFIG
from raftkv.errors import FatalNodeError, UpgradeUnfinished
from raftkv.state_machine.commands.commands import (
    AsUser,
    Batch,
    BatchableCommand,
    BatchId,
    Command,
    Compact,
    Custom,
    Etcd,
    FromHome,
    Grant,
    KeepAlive,
    Level,
    Once,
    OnceForClient,
    Purge,
    Revoke,
    Tick,
    Trim,
    decode,
    decode_batch,
    encode_batch,
    is_plain_write,
)
from raftkv.state_machine.commands.cost import (
    MAX_WORK,
    OPERATION_COST,
    PLAIN_COST,
    BudgetExceeded,
    WorkBudget,
    format_budget_error,
    max_entry_steps,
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
from raftkv.state_machine.engine.etcd_state import ACCOUNTS_CHANGED, ImportState
from raftkv.state_machine.engine.idempotency import as_plain_write, execute_new_numbered_writes, execute_once
from raftkv.state_machine.engine.revision_times import RevisionTimeIndex
from raftkv.state_machine.engine.sharding import moves
from raftkv.state_machine.engine.shards import GroupShardState
from raftkv.state_machine.engine.snapshot import StateExporter, StateRestorer
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.engine.txn import TxnExecutor, TxnFailed, no_such_lease_result
from raftkv.state_machine.idempotency.numbered_keys import NumberedKey
from raftkv.state_machine.store.fair_share import NO_USER
from raftkv.state_machine.store.ordered import Bucket
from raftkv.state_machine.store.row import unpack_item
from raftkv.state_machine.store.slices import Sliced, batched, run_to_completion
from raftkv.state_machine.store.store import PlainWrite

# Each batch frees this many buckets of a replaced store, which takes about half a millisecond.
_BUCKETS_FREED_PER_BATCH = 8

# A union that is written in an ``isinstance`` call would be built for every command.
_PutOrDelete = Put | Delete
_AtomicCommand = Operation | Grant

_Commands = Sequence[Command | MalformedResult]


class HistoryListener(Protocol):
    """Keeps the history outside the state machine, which never depends on the recorder.

    No method may raise.
    """

    def on_snapshot_installed(self) -> None:
        """A snapshot has replaced the state, so changes may have been skipped."""
        ...

    def on_purge(self, key: bytes, prefix: bytes) -> None: ...


class KvMachine(MachineState):
    """The key-value store with its sessions.

    The cost of each command is limited (``cost``), and so is that of a whole batch. A long command is applied
    in slices, between which readers see the store as it was before that command.
    """

    def __init__(self) -> None:
        super().__init__()
        # Whether other members have custom state that this node lacks. It isn't part of a snapshot.
        self.has_skipped_custom_command = False
        # The work limit per command in the batches that this node encodes.
        self.work_limit = MAX_WORK
        # This clock stamps the batches that this node encodes.
        self.wall_clock: Callable[[], int] = lambda: 0
        # The stamp of the current batch.
        self.wall_ms = 0
        self.revision_times = RevisionTimeIndex()
        self.history_listener: HistoryListener | None = None
        # The buckets of the store that a snapshot has replaced. They are freed a few at a time.
        self._buckets_to_free: list[Bucket] = []
        # A running import, or else the shards, decide which commands may be executed.
        self._command_guard: GroupShardState | ImportState | None = None
        # The work limit of the current batch, and the work that was done for it so far.
        self._batch_work_limit = 0
        self._batch_steps = 0
        # The steps of each command of the current entry, by position.
        self._command_steps: dict[int, int] = {}

    def check_supported(self, command: bytes) -> None:
        """Raises ``UpgradeUnfinished`` if any part of an encoded command needs a higher feature level.

        The level never falls, so a command that passes is still supported when it is applied.
        """
        # Except during an upgrade, the cluster supports all that this release can encode.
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
                    f"this node has only seen the cluster reach level {self.feature_level}. Upgrade all members, "
                    "start those that are down, and try again",
                    retry_after_ms=1000,
                )

    def encode_batch(self, batch: BatchId, commands: Sequence[bytes]) -> bytes:
        return encode_batch(batch, commands, self.work_limit, self.wall_clock())

    def apply(self, time_ms: int, data: bytes) -> ApplyResult | None:
        """Applies a batch without pauses. This is for tools, which have nothing else to do meanwhile.

        Raises ``FatalNodeError`` (78) if the batch turns on the features of a newer release.
        """
        return run_to_completion(self.apply_in_slices(time_ms, data))

    def apply_in_slices(self, time_ms: int, data: bytes) -> Sliced[ApplyResult | None]:
        try:
            logged = decode_batch(data)
        except ValueError:
            return None
        batch = logged.id
        self._batch_work_limit = logged.work_limit
        self.wall_ms = logged.wall_ms
        if self._buckets_to_free:
            del self._buckets_to_free[-_BUCKETS_FREED_PER_BATCH:]
        # Reset these here, because a snapshot may have interrupted the last batch.
        self._batch_steps = 0
        self._command_steps = {}
        self.user = NO_USER
        is_new = self._record_batch_if_new(batch)
        self.revision_times.record(self.store.revision, logged.wall_ms)
        self.timeline.advance(logged.wall_ms, time_ms)
        yield from self._advance_time(time_ms)
        if not is_new:
            return ApplyResult(batch, None, self._batch_steps)
        results = yield from self._execute_all([_decode_or_malformed(command) for command in logged.commands])
        return ApplyResult(batch, results, self._batch_steps, self._command_steps)

    # -- snapshots -----------------------------------------------------------------------------------------

    def export(self) -> StateExporter:
        return StateExporter(self)

    def create_restorer(self) -> StateRestorer[KvMachine]:
        # Free the previous store now. Otherwise there could be three stores in memory.
        self._buckets_to_free = []
        return StateRestorer(self._replace_state)

    def _replace_state(self, other: MachineState) -> KvMachine:
        self._buckets_to_free = self.store.replace_contents(other.store).list_buckets()
        self.leases, self.sessions, self.feature_level = other.leases, other.sessions, other.feature_level
        self.idempotency_keys, self.numbered_keys, self.time_ms = (
            other.idempotency_keys,
            other.numbered_keys,
            other.time_ms,
        )
        other.etcd.logins = self.etcd.logins
        self.etcd, self.timeline = other.etcd, other.timeline
        self.revision_times.clear()
        moves.load_shard_state(self)
        importing.apply_import_state(self)
        self._update_command_guard()
        if self.history_listener is not None:
            self.history_listener.on_snapshot_installed()
        return self

    # -- before an entry's commands --------------------------------------------------------------------------

    def _record_batch_if_new(self, batch: BatchId) -> bool:
        return self.sessions.record_if_new(batch)

    def _advance_time(self, time_ms: int) -> Sliced[None]:
        """Advance the cluster time, and remove expired leases, each with all of its keys at one revision.

        If too many leases have expired for one entry, the next entries remove the rest. Until then they can
        still be renewed. Only a lease with thousands of keys costs so much that expensive commands of this
        entry are postponed.
        """
        self.time_ms = self.store.history.time_ms = time_ms
        self.store.history.free_compacted()
        while (
            self.leases.next_expiry_ms <= time_ms
            and self._batch_steps < max_entry_steps(self._batch_work_limit) // 2
        ):
            lease = self.leases.find_first_expired(time_ms)
            if lease is None:
                return
            self._batch_steps += OPERATION_COST
            yield from self._delete_lease_and_keys(lease)

    def _delete_lease_and_keys(self, lease: int) -> Sliced[int]:
        """Remove a lease, and delete its keys at one revision.

        Returns their number. No budget limits this.
        """
        store = self.store
        keys: dict[bytes, None] = {}
        for some in batched(store.leased_keys.iter_keys(lease), store.slice_rows):
            if keys:
                yield
            keys.update(dict.fromkeys(some))
            self._batch_steps += revocation_cost(some)
        if keys:
            yield from store.commit_in_slices(keys)
            store.emptied_leases.clear()
        self.leases.remove(lease)
        return len(keys)

    def _update_command_guard(self) -> None:
        self._command_guard = self.etcd.last_import if self.etcd.last_import.is_running else self.shards

    # -- the main loop -------------------------------------------------------------------------------------

    def _execute_all(self, commands: _Commands, work: WorkBudget | None = None) -> Sliced[list[Result]]:
        """Execute ``commands`` in order. ``work`` is the budget of the ``Batch`` that contains them, if any.

        Each pass of the loop executes one command, or the whole *run* that begins with it: adjacent puts and
        deletes of one user, without a condition or a lease. Either none of them has an idempotency key, or
        all are numbered writes of one client. A run has the same effect as its commands one by one, but takes
        a fraction of the time.
        """
        results: list[Result] = []
        outer_user = self.user
        while (at := len(results)) < len(commands):
            command = commands[at]
            if isinstance(command, MalformedResult):
                results.append(command)
                continue

            inner: Command = command
            self.user = outer_user
            if type(command) is AsUser:
                inner = command.command
                self.user = command.user

            if (
                self._command_guard is not None
                and (objection := self._command_guard.rejection_reason(inner)) is not None
            ):
                results.append(self._reject(*objection))
            elif (write := as_plain_write(inner)) is not None:
                results += self._write_all(self._collect_plain_writes(write, commands, at, outer_user))
            elif type(inner) is OnceForClient and (run := self._execute_numbered_writes(inner, commands, at)):
                results += run
            elif inner is not command and is_plain_write(inner):
                # With its wrapper, this conditional write would need a budget, and might be postponed.
                results.append((yield from self._execute(inner, work)))
            else:
                worked_before = self._batch_steps
                results.append((yield from self._execute(command, work)))
                if work is None and self._batch_steps > worked_before:
                    self._command_steps[at] = self._batch_steps - worked_before
        self.user = outer_user
        return results

    def _collect_plain_writes(
        self, first: PlainWrite, commands: _Commands, start: int, outer_user: str
    ) -> list[PlainWrite]:
        """Returns the run that begins with ``first``, the write of the command at ``start``."""
        run = [first]
        for at in range(start + 1, len(commands)):
            command = commands[at]
            user = outer_user
            if type(command) is AsUser:
                user = command.user
                command = command.command
            write = as_plain_write(command)
            if write is None or user != self.user:
                break
            if (
                self._command_guard is not None
                and self._command_guard.rejection_reason(cast(Command, command)) is not None
            ):
                break
            run.append(write)
        return run

    def _execute_numbered_writes(self, first: OnceForClient, commands: _Commands, start: int) -> list[Result]:
        """Apply the run that begins with ``first``, at ``start``. Returns [] if ``first`` can't begin one."""
        if as_plain_write(first.command) is None or self._must_postpone:
            return []
        return execute_new_numbered_writes(
            self, first.client, self._iter_numbered_writes(first, commands, start), self._write_all
        )

    def _iter_numbered_writes(
        self, first: OnceForClient, commands: _Commands, start: int
    ) -> Iterator[OnceForClient]:
        """Yields the run that begins with ``first``, at ``start``. The caller stops reading at a retry."""
        yield first
        for at in range(start + 1, len(commands)):
            command = commands[at]
            # A ``Batch`` has no numbered writes, so there is no outer user.
            user = NO_USER
            if type(command) is AsUser:
                user = command.user
                command = command.command
            if type(command) is not OnceForClient or as_plain_write(command.command) is None:
                return
            if command.client != first.client or user != self.user:
                return
            if self._command_guard is not None and self._command_guard.rejection_reason(command) is not None:
                return
            yield command

    def _write_all(self, writes: list[PlainWrite]) -> list[Result]:
        results: list[Result] = []
        revision = self.store.revision
        for (_, value, _), version in zip(writes, self.store.put_all(writes), strict=True):
            if value is None:
                revision += version
                results.append(DeleteResult(version, revision))
            else:
                revision += 1
                results.append(PutResult(revision, version))
        if self.store.emptied_leases:
            run_to_completion(self._remove_unused_leases())
        return results

    # -- one command -----------------------------------------------------------------------------------------

    def _execute(self, command: Command, work: WorkBudget | None = None) -> Sliced[Result]:
        if isinstance(command, _PutOrDelete) and is_plain_write(command):
            result = self._write_one(command)
        elif work is None:
            result = yield from self._execute_budgeted(command)
        else:
            result = yield from self._execute_in_batch(command, work)
            yield from work.maybe_yield()
        if self.store.emptied_leases:
            yield from self._remove_unused_leases()
        return result

    @property
    def _must_postpone(self) -> bool:
        return self._batch_steps > max_entry_steps(self._batch_work_limit)

    def _execute_budgeted(self, command: Command) -> Sliced[Result]:
        """Execute a command with its own budget, or postpone it if earlier commands have cost too much.

        A bare keepalive is never postponed, because its lease might expire. One with a user or an idempotency
        key can be, so nodes put keepalives first in their batches.
        """
        if self._must_postpone and type(command) is not KeepAlive:
            return PostponedResult(command)
        work = WorkBudget(self._batch_work_limit, self.store.slice_rows)
        result = yield from self._dispatch(command, work)
        self._batch_steps += self._batch_work_limit - work.remaining_steps
        self._update_command_guard()
        return result

    def _execute_in_batch(self, command: Command, work: WorkBudget) -> Sliced[Result]:
        """Execute a command of a ``Batch``, which may have thousands of gets."""
        if type(command) is Get:
            row = self.store.get_row(command.key)
            if row is None:
                return GetResult(None, self.store.revision)
            if not read_cost(len(row)) and len(row) + len(command.key) <= work.remaining_bytes:
                work.remaining_bytes -= len(row) + len(command.key)
                return GetResult(unpack_item(row), self.store.revision)
        return (yield from self._dispatch(command, work))

    def _write_one(self, command: Put | Delete) -> Result:
        """Execute a plain put or delete that has a condition or an idempotency key."""
        store = self.store
        key = command.key
        if command.condition is not None and not command.condition.is_met(store.mod_revision(key)):
            return ConditionNotMet(store.mod_revision(key), store.revision)
        if isinstance(command, Delete):
            deleted = store.delete(key)
            return DeleteResult(int(deleted), store.revision)
        version = store.put(key, command.value, command.content_type)
        return PutResult(store.revision, version)

    def _remove_unused_leases(self) -> Sliced[None]:
        """Remove leases that were created for a single key, if that key is gone."""
        emptied = self.store.emptied_leases
        used = self.store.leased_keys.counts
        for number, some in enumerate(batched(emptied, self.store.slice_rows)):
            if number:
                yield
            self.leases.remove_implicit([lease for lease in some if lease not in used])
        emptied.clear()

    # -- the kinds of commands -------------------------------------------------------------------------------

    def _dispatch(self, command: Command, work: WorkBudget) -> Sliced[Result]:
        """Execute a command by its type, within the budget ``work``."""
        if isinstance(command, Etcd):
            return (yield from self._execute_etcd(command, work))
        if isinstance(command, _AtomicCommand):
            return (yield from self._execute_txn(command, work))
        match command:
            case OnceForClient():
                key: NumberedKey | str = NumberedKey(command.client, command.seq, command.low)
                return (
                    yield from execute_once(self, key, command.fingerprint, command.command, self._execute)
                )
            case Once():
                key = command.idempotency_key
                return (
                    yield from execute_once(self, key, command.fingerprint, command.command, self._execute)
                )
            case AsUser():
                self.user = command.user
                result = yield from self._execute(command.command)
                self.user = NO_USER
                return result
            case Batch():
                return (yield from self._execute_batch(command.commands, work))
            case KeepAlive():
                renewed = self.leases.keep_alive(command.lease, self.time_ms)
                if renewed is None:
                    return no_such_lease_result(command.lease, self.store.revision)
                return LeaseResult(command.lease, renewed.ttl_ms, renewed.expires_ms)
            case Revoke():
                return (yield from self._revoke_lease(command.lease))
            case Tick():
                return EmptyResult(self.store.revision)
            case Compact() | Trim():
                return self._compact(command)
            case Purge():
                return self._purge(command.key, command.prefix)
            case Level():
                return self._raise_feature_level(command.level)
            case FromHome():
                return moves.execute(self, command.home, command.step)
            case Custom():
                return self._execute_custom(command.data)
            case _:
                assert_never(command)

    def _execute_custom(self, command: bytes) -> Result:
        self.has_skipped_custom_command = True
        return MalformedResult("this node has no custom state machine")

    def _execute_batch(self, commands: Sequence[BatchableCommand], work: WorkBudget) -> Sliced[Result]:
        """Execute the commands of a ``Batch``. Plain commands are executed whatever the others cost."""
        try:
            work.spend(PLAIN_COST * len(commands))
        except BudgetExceeded:
            return self._reject_over_budget()
        results = yield from self._execute_all(commands, work)
        return BatchResult(tuple(results), self.store.revision)

    def _revoke_lease(self, lease: int) -> Sliced[Result]:
        if self.leases.get(lease) is None:
            return no_such_lease_result(lease, self.store.revision)
        deleted = yield from self._delete_lease_and_keys(lease)
        return RevokeResult(deleted, self.store.revision)

    def _raise_feature_level(self, level: int) -> Result:
        # Later entries may have commands that this release would skip, so that its state would diverge.
        if level > FEATURE_LEVEL:
            raise FatalNodeError(
                f"the cluster uses features of a newer release of raftkv (feature level {level}; this "
                f"release supports {FEATURE_LEVEL}). Use the newer release. To go back to this one, restore "
                "a backup from before the upgrade",
                EXIT_CONFIG,
            )
        self.feature_level = max(self.feature_level, level)
        return EmptyResult(self.store.revision)

    def _execute_etcd(self, command: Etcd, work: WorkBudget) -> Sliced[Result]:
        try:
            return (yield from execution.execute(self, command.command, work))
        except TxnFailed as failure:
            return failure.result
        except BudgetExceeded:
            return self._reject_over_budget()

    def _execute_txn(self, command: _AtomicCommand, work: WorkBudget) -> Sliced[Result]:
        """Execute a command that has all of its effects, or none."""
        txn = TxnExecutor(self.store, self.leases, self.time_ms, work, self.user)
        try:
            if isinstance(command, Grant):
                return txn.grant_lease(command.ttl_ms, command.lease, command.key)
            result = yield from txn.execute(command)
            if self.etcd.last_import.is_running or self._needs_no_revision(command):
                txn.commit_without_revision()
            else:
                yield from txn.commit()
        except TxnFailed as failure:
            txn.roll_back()
            return failure.result
        except BudgetExceeded:
            txn.roll_back()
            return self._reject_over_budget()
        return result

    def _needs_no_revision(self, command: Operation) -> bool:
        """Whether ``command`` is a change of accounts that takes no revision, as in etcd.

        There are two exceptions. In a sharded store, groups tell by the revision whose copy of the accounts
        is newer. And the first row of a store needs revision 1, at which etcd begins.
        """
        changes_accounts = type(command) is Txn and ACCOUNTS_CHANGED in command.then[-1:]
        return changes_accounts and self.shards is None and self.store.revision > 0

    def _reject_over_budget(self) -> RejectedResult:
        return self._reject(RejectionCode.TOO_COSTLY, format_budget_error(self._batch_work_limit))

    def _compact(self, command: Compact | Trim) -> Result:
        history = self.store.history
        now = self.store.revision
        if command.revision > now:
            return self._reject(RejectionCode.FUTURE_REVISION, f"the store is at revision {now} only")
        history.compact(command.revision)
        if isinstance(command, Compact):
            self.timeline.compacted = max(self.timeline.compacted, command.revision)
        return CompactResult(history.compacted, now)

    def _purge(self, key: bytes, prefix: bytes) -> Result:
        self.store.history.compact(self.store.revision)
        self.timeline.purged = self.store.revision = self.store.revision + 1
        if self.history_listener is not None:
            self.history_listener.on_purge(key, prefix)
        return EmptyResult(self.store.revision)

    def _reject(self, reason: RejectionCode, detail: str) -> RejectedResult:
        return RejectedResult(reason, detail, self.store.revision)


def _decode_or_malformed(command: memoryview) -> Command | MalformedResult:
    try:
        return decode(command)
    except ValueError as error:
        return MalformedResult(f"not a command: {error}")
