"""Recording of the programs' gets, puts and deletes as an operation history for ``raftkv verify``.

The checker must see every write to a key. A key is therefore *untracked*, and omitted, if it may also change
in another way, for example through a transaction, a batch, a range delete or expiry. The store's revisions
are omitted for the same reason.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass
from math import inf
from typing import Any

from raftkv.client import operations, results
from raftkv.client.encoding import decode_bytes_field, encode_key, encode_value
from raftkv.database import prefix_end
from raftkv.errors import ConditionFailed, KeyNotFound, Outcome, RaftkvError
from raftkv.sim.world.world import SimWorld
from raftkv.verify import history

# (inclusive start, exclusive end). An end of None means that the range is unbounded.
KeyRange = tuple[bytes, bytes | None]

_KEY_EXISTS = history.Condition(history.ConditionKind.EXISTS)


@dataclass(slots=True, eq=False)
class RecordedClientCall:
    """A call to a method of ``AsyncClient`` or ``AsyncTxnBuilder``.

    ``finished_at_s`` is ``inf`` until the call ends. ``result`` is its return value or exception.
    """

    process: str
    method: str
    arguments: Mapping[str, Any]
    started_at_s: float
    finished_at_s: float = inf
    result: object = None


class CallHistory:
    """The observed client calls of a run, in the order in which they started."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self._calls: list[RecordedClientCall] = []
        self._ranges_written_with_jobs: set[KeyRange] = set()

    def record_call(self, process: str, method: str, arguments: Mapping[str, Any]) -> RecordedClientCall:
        if isinstance(value := arguments.get("value"), dict | list):
            # Copy the value, because the program may mutate it before the history is checked.
            arguments = {**arguments, "value": deepcopy(value)}
        self._calls.append(RecordedClientCall(process, method, arguments, self._world.now_ms / 1000))
        return self._calls[-1]

    def record_result(self, call: RecordedClientCall, result: object) -> None:
        call.finished_at_s = self._world.now_ms / 1000
        call.result = result

    def record_attached_writes(self, documents: Iterable[Mapping[str, Any]]) -> None:
        """Untrack the keys that the ``then`` of a request to a queue may change."""
        for document in documents:
            ((kind, fields),) = document.items()
            if kind == "txn":
                self.record_attached_writes([*fields["then"], *fields["else"]])
            elif kind != "get":
                self._ranges_written_with_jobs.add(_parse_selected_range(fields))

    def to_operations(self) -> list[history.Operation]:
        """Convert the calls to the checker's operations, omitting invalid calls and untracked keys."""
        calls = [call for call in self._calls if not isinstance(call.result, TypeError | ValueError)]
        untracked = {key_range for call in calls for key_range in _find_untracked_ranges(call)}
        untracked |= self._ranges_written_with_jobs
        untracked |= set(map(_single_key_range, _find_untracked_ttl_keys(calls)))
        recorded = []
        for call in calls:
            action = _parse_requested_action(call)
            if action is not None and not _is_in_ranges(action.key, untracked):
                recorded.append(_to_history_operation(call, action))
                if call.arguments.get("ttl") and recorded[-1].outcome is not history.RecordedOutcome.FAIL:
                    # An expiry is a delete that nobody observes, and that may happen at any later time.
                    expiry = history.Delete(action.key)
                    unknown = history.RecordedOutcome.UNKNOWN
                    recorded.append(
                        history.Operation(f"expiry {len(recorded)}", expiry, call.started_at_s, inf, unknown)
                    )
        return recorded


def _find_untracked_ttl_keys(calls: Iterable[RecordedClientCall]) -> set[bytes]:
    """Return the keys whose TTL keeps them out of the history.

    Each expiry makes the check slower, so a key with a TTL is only tracked if it is touched or keeps its TTL.
    A touch counts as a read, which it isn't if it may have given a permanent key a TTL.
    """
    keys_by_use: defaultdict[tuple[str, bool], set[bytes]] = defaultdict(set)
    for call in calls:
        if call.method in ("put", "touch"):
            method = "keep" if call.arguments.get("keep_ttl") else call.method
            keys_by_use[method, bool(call.arguments.get("ttl"))].add(encode_key(call.arguments["key"]))
    touched_or_kept = keys_by_use["touch", False] | keys_by_use["touch", True] | keys_by_use["keep", False]
    may_be_written_by_touch = keys_by_use["touch", True] & keys_by_use["put", False]
    return (keys_by_use["put", True] - touched_or_kept) | may_be_written_by_touch


def _is_in_ranges(key: bytes, ranges: Iterable[KeyRange]) -> bool:
    return any(start <= key and (end is None or key < end) for start, end in ranges)


def _single_key_range(key: str | bytes) -> KeyRange:
    start = encode_key(key)
    # Appending a zero byte gives the next possible key.
    return start, start + b"\0"


def _parse_selected_range(fields: Mapping[str, Any]) -> KeyRange:
    key, prefix, start, end = (
        decode_bytes_field(fields, name) if {name, f"{name}_base64"} & fields.keys() else None
        for name in ("key", "prefix", "start", "end")
    )
    if key is not None:
        return _single_key_range(key)
    return (start or b"", end) if prefix is None else (prefix, prefix_end(prefix))


def _find_untracked_ranges(call: RecordedClientCall) -> Iterator[KeyRange]:
    """Yield the key ranges that ``call`` may change in a way that the history can't represent."""
    arguments = call.arguments
    match call.method:
        # The history represents puts, deletes and touches, within the limits of ``_find_untracked_ttl_keys``.
        case "put" | "delete" | "touch" if not any(
            arguments.get(name) for name in ("lease", "idempotency_key")
        ):
            pass
        # These methods change no keys.
        case "get" | "read" | "poll" | "grant":
            pass
        case "delete_range" | "delete_prefix":
            prefix, start, end = map(arguments.get, ("prefix", "start", "end"))
            yield from _iter_written_ranges([operations.DeleteRange(prefix, start, end)])
        case "commit" | "batch":
            # A batch has the argument ``operations``, and a commit has a single ``txn``.
            yield from _iter_written_ranges(arguments.get("operations", [arguments.get("txn")]))
        # Assume that any other call with a key changes it in a way that the history doesn't show.
        case _ if "key" in arguments:
            yield _single_key_range(arguments["key"])


def _iter_written_ranges(ops: Iterable[object]) -> Iterator[KeyRange]:
    for op in ops:
        match op:
            case operations.Get():
                pass
            case operations.DeleteRange(prefix=str() | bytes() as prefix):
                yield encode_key(prefix), prefix_end(encode_key(prefix))
            case operations.DeleteRange():
                yield encode_key(op.start or b""), None if op.end is None else encode_key(op.end)
            case operations.Txn():
                yield from _iter_written_ranges((*op.then, *op.otherwise))
            # Any other operation with a key writes that key.
            case object(key=key):
                yield _single_key_range(key)


def _parse_requested_action(call: RecordedClientCall) -> history.Get | history.Put | history.Delete | None:
    """Return what ``call`` requested, or None unless it is a linearizable read, touch, put or delete."""
    arguments = call.arguments
    condition = None
    if arguments.get("if_absent"):
        condition = history.Condition(history.ConditionKind.ABSENT)
    elif arguments.get("if_revision") is not None:
        condition = history.Condition(history.ConditionKind.REVISION_IN, (arguments["if_revision"],))
    elif arguments.get("keep_ttl"):
        condition = _KEY_EXISTS
    match call.method:
        case "get" | "read" if set(arguments.get("freshness", {}).values()) <= {None, "linearizable"}:
            return history.Get(encode_key(arguments["key"]))
        case "touch":
            return history.Get(encode_key(arguments["key"]))
        case "put":
            return history.Put(encode_key(arguments["key"]), encode_value(arguments["value"]), condition)
        case "delete":
            return history.Delete(encode_key(arguments["key"]), condition)
        case _:
            return None


def _to_history_operation(call: RecordedClientCall, action: history.Action) -> history.Operation:
    """Combine ``action`` with the times and the result of its ``call``."""
    result: history.Result
    returned = call.result.item if isinstance(call.result, results.ReadResult) else call.result
    match returned:
        case results.Item():
            item = history.Item(
                returned.value, returned.create_revision, returned.mod_revision, returned.version
            )
            result = history.ReadResult(item)
        # A finished call that returned None is a read of a missing key.
        case None if call.finished_at_s < inf:
            result = history.ReadResult(None)
        case results.PutResult():
            result = history.WriteResult(version=returned.version)
        case results.DeleteResult():
            result = history.DeleteResult(returned.deleted)
        case ConditionFailed():
            result = history.ConditionNotMet()
        case KeyNotFound() if isinstance(action, history.Put) and action.condition == _KEY_EXISTS:
            result = history.ConditionNotMet()
        case RaftkvError(outcome=Outcome.NOT_APPLIED):
            return history.Operation(
                call.process, action, call.started_at_s, call.finished_at_s, history.RecordedOutcome.FAIL
            )
        # The call is unfinished, or failed with an unknown outcome. It may take effect at any later time.
        case _:
            return history.Operation(
                call.process, action, call.started_at_s, inf, history.RecordedOutcome.UNKNOWN
            )
    return history.Operation(
        call.process, action, call.started_at_s, call.finished_at_s, history.RecordedOutcome.OK, result
    )
