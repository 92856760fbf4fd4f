"""The gets, puts and deletes of programs, as a history for ``raftkv verify``.

The checker needs all writes of a key. So keys are left out if they may also change in another way: by
transactions, batches, range deletes or expiry. The store's revisions are left out for the same reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass
from math import inf
from typing import Any

from raftkv.client import operations, results
from raftkv.client.encoding import encode_key, encode_value
from raftkv.database import prefix_end
from raftkv.errors import ConditionFailed, Outcome, RaftkvError
from raftkv.sim.world.world import SimWorld
from raftkv.verify import history

KeyRange = tuple[bytes, bytes | None]


@dataclass(slots=True, eq=False)
class ClientCall:
    """A call of a method of ``AsyncClient``. ``result`` may be an exception."""

    process: str
    method: str
    arguments: Mapping[str, Any]
    started_s: float
    finished_s: float = inf
    result: object = None


class CallHistory:
    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self._calls: list[ClientCall] = []

    def record_call(self, process: str, method: str, arguments: Mapping[str, Any]) -> ClientCall:
        if isinstance(value := arguments.get("value"), dict | list):
            # The program may change the document before the history is checked.
            arguments = {**arguments, "value": deepcopy(value)}
        self._calls.append(ClientCall(process, method, arguments, self._world.now_ms / 1000))
        return self._calls[-1]

    def record_result(self, call: ClientCall, result: object) -> None:
        call.finished_s = self._world.now_ms / 1000
        call.result = result

    def to_operations(self) -> list[history.Operation]:
        calls = [call for call in self._calls if not isinstance(call.result, TypeError | ValueError)]
        omitted = {each for call in calls for each in _find_untracked_ranges(call)}
        return [
            _to_history_operation(call, action)
            for call in calls
            if (action := _to_history_action(call)) is not None
            and not any(start <= action.key and (end is None or action.key < end) for start, end in omitted)
        ]


def _find_untracked_ranges(call: ClientCall) -> Iterator[KeyRange]:
    given = call.arguments
    match call.method:
        case "put" | "delete" if not any(map(given.get, ("ttl", "lease", "idempotency_key"))):
            pass
        case "get" | "read" | "poll" | "grant":
            pass
        case "delete_range" | "delete_prefix":
            prefix, start, end = map(given.get, ("prefix", "start", "end"))
            yield from _iter_written_ranges([operations.DeleteRange(prefix, start, end)])
        case "commit" | "batch":
            yield from _iter_written_ranges(given.get("operations", [given.get("txn")]))
        # Any other write changes its key in a way that the history doesn't show.
        case _ if "key" in given:
            yield from _iter_written_ranges([operations.Delete(given["key"])])


def _iter_written_ranges(parts: Iterable[object]) -> Iterator[KeyRange]:
    for part in parts:
        match part:
            case operations.Get():
                pass
            case operations.DeleteRange(prefix=str() | bytes() as prefix):
                yield encode_key(prefix), prefix_end(encode_key(prefix))
            case operations.DeleteRange():
                yield encode_key(part.start or b""), None if part.end is None else encode_key(part.end)
            case operations.Txn():
                yield from _iter_written_ranges((*part.then, *part.otherwise))
            # Any other operation with a key writes that key.
            case object(key=key):
                yield encode_key(key), encode_key(key) + b"\0"


def _to_history_action(call: ClientCall) -> history.Get | history.Put | history.Delete | None:
    given = call.arguments
    condition = None
    if given.get("if_absent"):
        condition = history.Condition(history.ConditionKind.ABSENT)
    elif given.get("if_revision") is not None:
        condition = history.Condition(history.ConditionKind.REVISION_IN, (given["if_revision"],))
    match call.method:
        case "get" | "read" if set(given.get("freshness", {}).values()) <= {None, "linearizable"}:
            return history.Get(encode_key(given["key"]))
        case "put":
            return history.Put(encode_key(given["key"]), encode_value(given["value"]), condition)
        case "delete":
            return history.Delete(encode_key(given["key"]), condition)
        case _:
            return None


def _to_history_operation(call: ClientCall, action: history.Action) -> history.Operation:
    result: history.Result
    match found := call.result.item if isinstance(call.result, results.ReadResult) else call.result:
        case results.Item():
            item = history.Item(found.value, found.create_revision, found.mod_revision, found.version)
            result = history.ReadResult(item)
        case None if call.finished_s < inf:
            result = history.ReadResult(None)
        case results.PutResult():
            result = history.WriteResult(version=found.version)
        case results.DeleteResult():
            result = history.DeleteResult(found.deleted)
        case ConditionFailed():
            result = history.ConditionNotMet()
        case RaftkvError(outcome=Outcome.NOT_APPLIED):
            return history.Operation(
                call.process, action, call.started_s, call.finished_s, history.RecordedOutcome.FAIL
            )
        case _:
            return history.Operation(
                call.process, action, call.started_s, inf, history.RecordedOutcome.UNKNOWN
            )
    return history.Operation(
        call.process, action, call.started_s, call.finished_s, history.RecordedOutcome.OK, result
    )
