"""A test oracle that computes expected results by applying actions sequentially to raftkv's state machine."""

from raftkv.state_machine.commands import operations, results
from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.store import Item as StoreItem
from raftkv.verify.history import (
    Action,
    Cas,
    Condition,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Get,
    Increment,
    IncrementResult,
    Item,
    List,
    ListResult,
    Put,
    ReadResult,
    Result,
    WriteResult,
)
from tools.harness.encoded import encode_bounded_increment, encode_delete, encode_put, encode_txn

_OPERATORS = dict(zip(("==", "!=", "<", ">", "<=", ">="), operations.CompareOperator, strict=True))


class SequentialOracle:
    def __init__(self) -> None:
        self._machine = KvMachine()
        self._seq = 0

    def execute(self, action: Action) -> Result:
        store = self._machine.store
        match action:
            case Put(key, value, condition):
                return self._write(encode_put(key, value, None, _convert_condition(condition)))
            case Delete(key, condition):
                return self._write(encode_delete(key, _convert_condition(condition)))
            case Get(key):
                item = store.get(key)
                return ReadResult(None if item is None else _convert_item(item), store.revision)
            case List(start, end, limit, reverse):
                page = store.read_page(start, end, limit, reverse=reverse)
                return ListResult(
                    tuple((k, _convert_item(i)) for k, i in page.items), page.more, store.revision
                )
            case Increment(key, by, minimum, maximum, if_op, if_value):
                target = operations.CompareTarget.VALUE
                compares = [operations.Compare(key, target, _OPERATORS[if_op], if_value)] if if_op else []
                increment = encode_bounded_increment(key, by, minimum, maximum)
                return self._write(encode_txn(compares, [increment], []))
            case Cas():
                raise AssertionError("raftkv has none")

    def _write(self, command: bytes) -> Result:
        self._seq += 1
        batch = BatchId("n1", 1, self._seq, 1)
        applied = self._machine.apply(0, self._machine.encode_batch(batch, [command]))
        assert applied is not None
        assert applied.results is not None
        match applied.results[0]:
            case results.PutResult(revision, version):
                return WriteResult(revision, version)
            case results.DeleteResult(deleted, revision):
                return DeleteResult(deleted, revision)
            case results.ConditionNotMet(mod, revision):
                return ConditionNotMet(mod, revision)
            case results.TxnResult(results=[results.IncrementResult(value, revision, version)]):
                return IncrementResult(revision, version, value)
            case results.TxnResult(revision=revision) | results.RejectedResult(revision=revision):
                return ConditionNotMet(revision=revision)
        raise AssertionError(applied)


def _convert_item(item: StoreItem) -> Item:
    return Item(item.value, item.create_revision, item.mod_revision, item.version)


def _convert_condition(condition: Condition | None) -> operations.Condition | None:
    if condition is None:
        return None
    return operations.Condition(operations.ConditionKind[condition.kind.name], condition.revisions)
