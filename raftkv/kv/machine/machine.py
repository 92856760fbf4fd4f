"""The replicated key-value store: a state machine whose state depends only on the log.

``apply`` never raises because of an entry's content: every committed entry gives the same result on every
node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftkv.kv.commands.commands import BatchId, Opcode, decode_batch, encode_batch
from raftkv.kv.commands.cost import (
    MAX_REVOKED,
    MAX_WORK,
    OPERATION,
    PLAIN,
    POSTPONING_SHARE,
    BudgetExceeded,
    Work,
    costs_at,
    steps_of,
    too_costly,
)
from raftkv.kv.commands.features import FEATURE_LEVEL, FEATURES, OLDEST_LEVEL
from raftkv.kv.commands.idempotency_numbers import ClientToken, is_sound
from raftkv.kv.commands.interface import Applied
from raftkv.kv.commands.results import (
    BatchResult,
    CompactResult,
    ConditionNotMet,
    DeleteResult,
    Done,
    GetResult,
    LeaseResult,
    Malformed,
    Postponed,
    PutResult,
    Reason,
    Rejected,
    Result,
    RevokeResult,
)
from raftkv.kv.machine import moves
from raftkv.kv.machine.etcd import execution, importing
from raftkv.kv.machine.etcd.state import Import
from raftkv.kv.machine.idempotency import execute_once
from raftkv.kv.machine.shards import Shards
from raftkv.kv.machine.snapshot import Export, Restore
from raftkv.kv.machine.state import State
from raftkv.kv.machine.txn import OpenTxn, TxnFailed, check_condition, has_bool, no_such_lease
from raftkv.kv.store.fair_share import NO_USER
from raftkv.kv.store.history import History
from raftkv.kv.store.ordered import Bucket
from raftkv.kv.store.row import item_of, new_tuple
from raftkv.kv.store.store import Put

_PUT = int(Opcode.PUT)
_GET = int(Opcode.GET)
_DELETE = int(Opcode.DELETE)
_WRAPPERS = (Opcode.AS_USER, Opcode.ONCE, Opcode.ONCE_FOR_CLIENT)
_STEP = [Opcode.SHARDS]  # of a move
_NOT_IN_BATCH = tuple(map(int, (Opcode.BATCH, Opcode.LEVEL, Opcode.SHARDS, Opcode.ETCD, *_WRAPPERS)))
_NESTED = [[each] for each in _WRAPPERS]
_FREED_BUCKETS = 8  # per batch; takes about half a millisecond


class KvMachine(State):
    """The key-value store with its sessions.

    It starts at feature level 1, with only puts and deletes, and without history. The LEVEL command raises
    the level, so that a node that doesn't understand the other commands never has to apply or restore them.

    No entry takes long: the cost of each command is limited (``work``), and so is that of a whole batch. If
    too many leases have expired for one entry, the rest expires with the next ones.
    """

    def __init__(self) -> None:
        super().__init__()
        self.work_limit = MAX_WORK  # per command, in batches that this node encodes
        self._former: list[Bucket] = []  # of the store before a restore; freed bit by bit
        self._gate: Shards | Import | None = None  # what decides which commands may be executed
        self._limit = 0  # work limit of the current batch
        self._worked = 0  # work done for it so far

    def encode_batch(self, batch: BatchId, commands: Sequence[bytes]) -> bytes:
        return encode_batch(batch, commands, self.work_limit)

    def apply(self, time_ms: int, data: bytes) -> Applied | None:
        try:
            batch, self._limit, commands = decode_batch(data)
        except ValueError:
            return None
        if self._former:
            del self._former[-_FREED_BUCKETS:]
        self._worked = 0
        if self.level != OLDEST_LEVEL:
            self._pass_time(time_ms)
        if not self.sessions.admit(batch):
            return Applied(batch, None, self._worked)
        results = self._execute_all(commands)
        return Applied(batch, results, self._worked)

    # -- snapshots -----------------------------------------------------------------------------------------

    def export(self) -> Export:
        return Export(self)

    def restorer(self) -> Restore[KvMachine]:
        return Restore(self._become)

    def _become(self, other: State) -> KvMachine:
        self._former = self.store.become(other.store).pieces()
        self.leases, self.sessions, self.level = other.leases, other.sessions, other.level
        self.tokens, self.client_tokens, self.time_ms = other.tokens, other.client_tokens, other.time_ms
        other.etcd.logins = self.etcd.logins
        self.etcd = other.etcd
        moves.load(self)
        importing.load(self)
        self._find_gate()
        return self

    # -- commands ------------------------------------------------------------------------------------------

    def _pass_time(self, time_ms: int) -> None:
        """Remove expired leases, each with all of its keys at one revision. If there are too many for one
        entry, the rest follows with the next ones; until then they can still be renewed. Only a lease with
        thousands of keys costs so much that expensive commands of this entry are postponed.
        """
        assert self.store.history is not None
        self.time_ms = self.store.history.time_ms = time_ms
        self.store.history.free_some()
        while self.leases.due_ms <= time_ms and self._worked < self._limit // 8:
            lease = self.leases.first_ended(time_ms)
            if lease is None:
                return
            self._worked += OPERATION
            self._remove_keys(lease)
            if not self.store.lease_size(lease):
                self.leases.remove(lease)

    def _remove_keys(self, lease: int) -> int:
        """Delete the keys of ``lease`` at one revision. NB: a lease from an old backup may have more."""
        keys = self.store.leased(lease)[:MAX_REVOKED]
        self._worked += costs_at(self.level).revocation_steps(keys)
        if keys:
            self.store.take(dict.fromkeys(keys))
            self.store.emptied_leases.clear()
        return len(keys)

    def _find_gate(self) -> None:
        self._gate = self.etcd.last_import if self.etcd.last_import.is_running else self.shards

    def _execute_all(self, commands: list[Any], work: Work | None = None) -> list[Result]:
        """Execute ``commands`` in order. ``work``: the budget of the BATCH that contains them."""
        gate = self._gate
        if gate is None:
            return self._execute_allowed(commands, work)
        results: list[Result] = []
        allowed: list[Any] = []  # by the gate
        for command in commands:
            rejected = gate.objection(command, self.store.revision)
            if rejected is None and (type(command) is not list or command[:1] != _STEP):
                allowed.append(command)
                continue
            results += self._execute_allowed(allowed, work)
            results.append(rejected or self._execute(command, work))
            allowed = []
        return results + self._execute_allowed(allowed, work)

    def _execute_allowed(self, commands: list[Any], work: Work | None) -> list[Result]:
        """Adjacent plain puts and deletes go to ``Store.put_all`` together, the others to ``_execute``."""
        # NB: an entry is stored for good, so check it before changing anything. This runs for every operation
        # on every node: ``match`` over the enum took twice as long.
        results: list[Result] = []
        gate = self._gate
        puts: list[Put] = []  # and deletes, as puts without a value
        deletes = False  # whether there are any among them
        for command in commands:
            if type(command) is list and len(command) == 5:
                opcode, key, value, content_type, condition = command
                if (
                    opcode == _PUT
                    and type(opcode) is int  # NB: True == 1 == 1.0, but neither is an opcode
                    and type(key) is bytes
                    and type(value) is bytes
                    and (content_type is None or type(content_type) is str)
                    and condition is None
                ):
                    puts.append((key, value, content_type))
                    continue
            elif type(command) is list and len(command) == 3:
                opcode, key, condition = command
                if opcode == _DELETE and type(opcode) is int and type(key) is bytes and condition is None:
                    puts.append((key, None, None))
                    deletes = True
                    continue
            if puts:
                results += self._put_all(puts, deletes)
                puts, deletes = [], False
            results.append(self._execute(command, work))
            if gate is not self._gate:  # NB: the new gate must check the remaining commands
                return results + self._execute_all(commands[len(results) :], work)
        if puts:
            results += self._put_all(puts, deletes)
        return results

    def _put_all(self, puts: list[Put], deletes: bool) -> Sequence[PutResult | DeleteResult]:
        store = self.store
        first = store.revision + 1
        versions = store.put_all(puts)
        if store.emptied_leases:
            self._forget_own()
        if not deletes:  # NB: ``PutResult(revision, version)`` would take twice as long.
            return [
                new_tuple(PutResult, (revision, version, 0))
                for revision, version in enumerate(versions, first)
            ]
        results: list[PutResult | DeleteResult] = []
        revision = first - 1
        for (_, value, _), version in zip(puts, versions, strict=True):
            is_put = value is not None
            revision += 1 if is_put else version
            results.append(PutResult(revision, version) if is_put else DeleteResult(version, revision))
        return results

    def _execute(self, command: Any, work: Work | None = None) -> Result:
        objection = _objection(command, in_batch=work is not None)
        if objection:
            return Malformed(objection)
        result = self._execute_plain(command)
        if result is None:
            result = self._execute_budgeted(command) if work is None else self._execute_member(command, work)
        if self.store.emptied_leases:
            self._forget_own()
        return result

    def _execute_budgeted(self, command: list[Any]) -> Result:
        """Execute a command with its own budget, or postpone it if earlier ones have cost too much."""
        if self._worked > self._limit // POSTPONING_SHARE:
            return Postponed(command)
        work = Work(self._limit, self.level)
        result = self._execute_other(command, work)
        self._worked += self._limit - work.left
        self._find_gate()
        return result

    def _execute_member(self, command: list[Any], work: Work) -> Result:
        """Execute a command of a BATCH, which may have thousands of gets."""
        if command[0] == _GET and len(command) == 2 and type(command[1]) is bytes:
            row = self.store.row(command[1])
            if row is None:
                return GetResult(None, self.store.revision)
            if not steps_of(len(row)) and len(row) + len(command[1]) <= work.left_bytes:
                work.left_bytes -= len(row) + len(command[1])
                return GetResult(item_of(row), self.store.revision)
        return self._execute_other(command, work)

    def _execute_plain(self, command: list[Any]) -> Result | None:
        """Execute a put or delete of the first level. Returns None for other commands. NB: those without a
        condition or idempotency key don't come here: ``_execute_allowed`` executes them together.
        """
        match command:
            case [Opcode.PUT, bytes(key), bytes(value), None | str() as content_type, condition]:
                refused = None if condition is None else self._check(key, condition)
                if refused is not None:
                    return refused
                version = self.store.put(key, value, content_type)
                return PutResult(self.store.revision, version)
            case [Opcode.DELETE, bytes(key), condition]:
                refused = None if condition is None else self._check(key, condition)
                if refused is not None:
                    return refused
                deleted = self.store.delete(key)
                return DeleteResult(int(deleted), self.store.revision)
            case _:
                return None

    def _check(self, key: bytes, condition: Any) -> ConditionNotMet | Malformed | None:
        return check_condition(condition, self.store.mod_revision(key), self.store.revision)

    def _forget_own(self) -> None:
        """Remove leases that were created for a single key, if that key is gone."""
        emptied, used = self.store.emptied_leases, self.store.keys_by_lease
        self.leases.remove_own([lease for lease in emptied if lease not in used])
        emptied.clear()

    def _execute_other(self, command: list[Any], work: Work) -> Result:
        if command[0] == Opcode.LEVEL:
            return self._raise_level(command)
        if self.level == OLDEST_LEVEL or has_bool(command):
            return Malformed("unknown command")
        match command:
            case [Opcode.BATCH, list(commands)]:
                return self._execute_batch(commands, work)
            case [Opcode.ONCE, str(token), bytes(fingerprint), list(inner)] if inner[:1] not in _NESTED:
                return execute_once(self, token, fingerprint, inner, self._execute)
            case [
                Opcode.ONCE_FOR_CLIENT,
                str(client),
                int(seq),
                int(low),
                bytes(fingerprint),
                list(inner),
            ] if inner[:1] not in _NESTED and is_sound(ClientToken(client, seq, low)):
                return execute_once(self, ClientToken(client, seq, low), fingerprint, inner, self._execute)
            case [Opcode.AS_USER, str(user), list(inner)] if inner[:1] not in ([Opcode.AS_USER], _STEP):
                self.user = user
                result = self._execute(inner)
                self.user = NO_USER
                return result
            case [Opcode.TICK]:
                return Done(self.store.revision)
            case [Opcode.COMPACT, int(revision)]:
                return self._compact(revision)
            case [Opcode.KEEP_ALIVE, int(lease)]:
                renewed = self.leases.keep_alive(lease, self.time_ms)
                known = renewed and LeaseResult(lease, renewed.ttl_ms, renewed.expires_ms)
                return known or no_such_lease(lease, self.store.revision)
            case [Opcode.REVOKE, int(lease)]:
                return self._revoke(lease)
            case [Opcode.SHARDS, str(home), int(step), *arguments]:
                return moves.execute(self, home, step, arguments)
            case _:
                return self._execute_txn(command, work)

    def _execute_batch(self, commands: list[Any], work: Work) -> Result:
        """Independent commands. Plain ones are executed whatever the others cost."""
        try:
            work.spend(PLAIN * len(commands))
        except BudgetExceeded:
            return self._too_costly()
        return BatchResult(tuple(self._execute_all(commands, work)), self.store.revision)

    def _revoke(self, lease: int) -> Result:
        if self.leases.get(lease) is None:
            return no_such_lease(lease, self.store.revision)
        if self.store.lease_size(lease) > MAX_REVOKED:
            detail = f"lease {lease} has more than {MAX_REVOKED} keys: delete some of them first"
            return Rejected(Reason.TOO_COSTLY, detail, self.store.revision)
        self.leases.remove(lease)
        return RevokeResult(self._remove_keys(lease), self.store.revision)

    def _raise_level(self, command: list[Any]) -> Result:
        match command:
            case [_, level] if type(level) is int and OLDEST_LEVEL < level <= FEATURE_LEVEL:
                self.level = max(self.level, level)
                if self.store.history is None:
                    self.store.history = History(self.store.revision)
                return Done(self.store.revision)
            case _:
                return Malformed("a level that this machine doesn't have")

    def _execute_txn(self, command: list[Any], work: Work) -> Result:
        txn = OpenTxn(self.store, self.leases, self.time_ms, work, self.user)
        try:
            match command:
                case [Opcode.GRANT, int(lease), int(ttl_ms), *key]:
                    granted = txn.grant(ttl_ms, lease=lease, key=key[0] if key else None)
                    return LeaseResult(granted, ttl_ms, self.time_ms + ttl_ms)
                case [Opcode.ETCD, operation] if self.level >= FEATURES["etcd"]:
                    return execution.execute(self, operation, work)
                case _:
                    result = txn.execute(command)
            if self.etcd.last_import.is_running:
                txn.commit_without_revision()
            else:
                txn.commit()
        except TxnFailed as failure:
            txn.roll_back()
            return failure.result
        except BudgetExceeded:
            txn.roll_back()
            return self._too_costly()
        return result

    def _too_costly(self) -> Rejected:
        return self._rejected(Reason.TOO_COSTLY, too_costly(self._limit, costs=costs_at(self.level)))

    def _compact(self, revision: int) -> Result:
        history, now = self.store.history, self.store.revision
        assert history is not None
        if revision > now:
            return self._rejected(Reason.FUTURE_REVISION, f"the store is at revision {now} only")
        history.compact(revision)
        return CompactResult(history.compacted, now)

    def _rejected(self, reason: Reason, detail: str) -> Rejected:
        return Rejected(reason, detail, self.store.revision)


def _objection(command: Any, *, in_batch: bool) -> str:
    """Why ``command`` is invalid; "" if it may be valid."""
    if type(command) is not list or not command or type(command[0]) is not int:
        return "unknown command"
    return "unknown command in a batch" if in_batch and command[0] in _NOT_IN_BATCH else ""
