"""Execution of etcd API commands on the state machine."""

from typing import assert_never

from raftkv.state_machine.commands.cost import WorkBudget
from raftkv.state_machine.commands.etcd import (
    EtcdAlarm,
    EtcdCommand,
    EtcdDelete,
    EtcdGrant,
    EtcdImport,
    EtcdLogin,
    EtcdPut,
    EtcdRange,
    EtcdStart,
    EtcdTxn,
)
from raftkv.state_machine.commands.operations import Operation, Txn
from raftkv.state_machine.commands.results import EmptyResult, RejectedResult, RejectionCode, Result
from raftkv.state_machine.engine.etcd import importing
from raftkv.state_machine.engine.etcd.state import (
    ACCOUNTS_CHANGED_MARKER,
    MAX_ALARMS,
    MAX_LOGINS,
    EtcdLoginSession,
    StateForEtcd,
)
from raftkv.state_machine.engine.etcd.txn import EtcdTxnExecutor
from raftkv.state_machine.engine.txn import make_malformed_error
from raftkv.state_machine.store.slices import Sliced

SHARDED_STORE_MESSAGE = (
    "etcd's API needs a store with one group, because etcd has one global revision: this one is sharded"
)


def execute(state: StateForEtcd, command: EtcdCommand, budget: WorkBudget) -> Sliced[Result]:
    """Execute ``command``, as a generator that yields periodically to keep the node responsive.

    If this raises ``TxnFailed`` or ``BudgetExceeded``, the state is unchanged.
    """
    store = state.store
    etcd = state.etcd
    if state.shards is not None:
        return RejectedResult(RejectionCode.CROSS_SHARD, SHARDED_STORE_MESSAGE, store.revision)
    txn = EtcdTxnExecutor(store, state.leases, state.time_ms, budget, state.current_user)
    match command:
        case EtcdTxn() | EtcdPut() | EtcdDelete() | EtcdRange():
            resolved = yield from txn.resolve_branches(command)
            result = yield from txn.execute_resolved_operation(resolved)
            yield from txn.commit()
            return result
        case EtcdStart():
            # In etcd, an empty store is at revision 1.
            store.revision = max(1, store.revision)
        case EtcdGrant():
            if not command.lease:
                raise make_malformed_error("0 isn't the id of a lease")
            return txn.grant_lease(command.ttl_ms, command.lease)
        case EtcdAlarm():
            if not command.alarm_type:
                raise make_malformed_error("0 isn't a type of alarm")
            alarm = command.member_id, command.alarm_type
            other_alarms = [active_alarm for active_alarm in etcd.alarms if active_alarm != alarm]
            etcd.alarms = [*other_alarms, alarm][-MAX_ALARMS:] if command.is_raised else other_alarms
        case EtcdLogin():
            etcd.logins[command.token_digest] = EtcdLoginSession(
                command.user, command.password_digest, state.time_ms
            )
            if len(etcd.logins) > MAX_LOGINS:
                # Evict the least recently used login.
                etcd.logins.popitem(last=False)
        case EtcdImport():
            return importing.execute_import_command(state, command, budget)
        case _:
            assert_never(command)
    return EmptyResult(store.revision)


def should_commit_without_revision(state: StateForEtcd, command: Operation) -> bool:
    """Return whether ``command`` should be committed without consuming a revision.

    As in etcd, this applies to account changes. However, they do consume a revision:

    - in a sharded store, where groups compare revisions to find the newer copy of the accounts;
    - at revision 0, because the first row needs revision 1, which is etcd's initial revision.
    """
    # The only transactions allowed during an import are account changes (users, roles, tokens).
    if state.etcd.last_import.is_running:
        return True
    if type(command) is not Txn or not command.then:
        return False
    changes_accounts = command.then[-1] == ACCOUNTS_CHANGED_MARKER
    return changes_accounts and state.shards is None and state.store.revision > 0
