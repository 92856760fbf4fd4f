"""Executes the commands of etcd's API."""

from __future__ import annotations

from typing import Any

from raftkv.kv.commands.cost import Work
from raftkv.kv.commands.etcd import EtcdStep
from raftkv.kv.commands.results import Done, LeaseResult, Reason, Rejected, Result
from raftkv.kv.machine.etcd import importing
from raftkv.kv.machine.etcd.state import MAX_ALARMS, MAX_LOGINS, Login
from raftkv.kv.machine.etcd.txn import EtcdTxn
from raftkv.kv.machine.state import State
from raftkv.kv.machine.txn import malformed

SHARDED = "etcd's API needs a store with one group, because etcd has one global revision: this one is sharded"


def execute(state: State, operation: Any, work: Work) -> Result:
    """Raises ``TxnFailed`` and ``BudgetExceeded``; then nothing has changed."""
    store, etcd = state.store, state.etcd
    if state.shards is not None:
        return Rejected(Reason.CROSS_SHARD, SHARDED, store.revision)
    txn = EtcdTxn(store, state.leases, state.time_ms, work, state.user)
    match operation:
        case [EtcdStep.TXN | EtcdStep.PUT | EtcdStep.DELETE, *_]:
            result = txn.run(txn.choose(operation))
            txn.commit()
            return result
        case [EtcdStep.START]:
            store.revision = max(1, store.revision)
        case [EtcdStep.GRANT, lease, ttl_ms] if importing.is_lease(lease, ttl_ms):
            return LeaseResult(txn.add_lease(ttl_ms, lease=lease), ttl_ms, state.time_ms + ttl_ms)
        case [EtcdStep.ALARM, member, kind, is_raised] if type(member) is type(kind) is int and kind:
            others = [each for each in etcd.alarms if each != (member, kind)]
            etcd.alarms = [*others, (member, kind)][-MAX_ALARMS:] if is_raised else others
        case [EtcdStep.LOGIN, bytes(digest), str(user), bytes(password)]:
            etcd.logins[digest] = Login(user, password, state.time_ms)
            if len(etcd.logins) > MAX_LOGINS:
                etcd.logins.popitem(last=False)
        case [EtcdStep.IMPORT, import_id, number, *part] if type(import_id) is type(number) is int:
            return importing.execute(state, import_id, number, part, work)
        case _:
            raise malformed("unknown command")
    return Done(store.revision)
