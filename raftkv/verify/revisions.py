"""A linearizability check of a recorded history, based on revisions. It typically takes O(n log n) time.

A response carries the revision at which its operation took effect, so the order of operations is already
known and only needs to be validated:

1. Writes have unique revisions, starting at 1. A missing revision must belong to a write whose outcome or
   revision is unknown, or to a write outside the history.
2. The revisions respect real-time order: an operation's revision is at least the highest one returned before
   its call, and a write's is greater. Stale reads are exempt.
3. Every response, even that of a stale read, matches a replay of all writes up to its revision.

A legal history is never rejected, but an illegal one may pass, because this check accepts anything that a
write with an unknown outcome could explain (``gaps.py``). For example, a key that was put at revision 4 may
be absent at revision 6, if no write reported revision 5 and a delete of that key timed out. The search in
``linearizability`` checks such cases more strictly, one key at a time.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from raftkv.verify.gaps import MissingRevisions, match_missing_revisions
from raftkv.verify.history import (
    Condition,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Increment,
    IncrementResult,
    Item,
    List,
    ListResult,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    WriteResult,
    split_keys_at_page_end,
)
from raftkv.verify.verdict import LINEARIZABLE, LinearizabilityViolation, Verdict


def check(history: Iterable[Operation], others: Collection[int] = frozenset()) -> Verdict:
    """Check a history that starts with an empty store. Operations without a revision aren't checked.

    The history must include all writes, except those whose revisions are in ``others``.
    """
    operations = list(history)
    completed = [op for op in operations if op.outcome is RecordedOutcome.OK and op.revision is not None]
    unknown_writes = [
        op for op in operations if op.outcome is RecordedOutcome.UNKNOWN and not op.is_read_only
    ]
    # A successful write whose revision wasn't recorded is treated like one with an unknown outcome.
    unknown_writes += [
        op
        for op in operations
        if op.outcome is RecordedOutcome.OK and op.revision is None and op.has_changed_store
    ]
    try:
        writes_by_revision = _index_writes_by_revision(completed)
        _check_real_time_order(completed)
        if conflicting_revisions := writes_by_revision.keys() & set(others):
            revision = next(iter(conflicting_revisions))
            reason = f"a write has revision {revision}, which is another client's"
            raise LinearizabilityViolation(reason, writes_by_revision[revision])
        missing = match_missing_revisions(writes_by_revision, completed, unknown_writes, others)
        _replay_and_check_responses(writes_by_revision, completed, missing)
    except LinearizabilityViolation as violation:
        return violation.verdict
    return LINEARIZABLE


def _get_revision(operation: Operation) -> int:
    """Return the revision of an operation that is known to have one."""
    return operation.revision or 0


def _get_key(operation: Operation) -> bytes:
    """Return the key of an operation that is known to have one."""
    return operation.key or b""


def _replay_and_check_responses(
    writes_by_revision: dict[int, Operation], completed: list[Operation], missing: MissingRevisions
) -> None:
    """Replay the writes, and check every other operation after the last write that it sees."""
    replayer = _HistoryReplayer(missing)
    non_mutating = deque(sorted((op for op in completed if not op.has_changed_store), key=_get_revision))
    for revision in sorted({*writes_by_revision, *missing.observed_puts}):
        while non_mutating and _get_revision(non_mutating[0]) < revision:
            replayer.check_non_mutating_operation(non_mutating.popleft())
        if revision in writes_by_revision:
            replayer.apply_completed_write(revision, writes_by_revision[revision])
        else:
            replayer.apply_inferred_put(revision)
    for operation in non_mutating:
        replayer.check_non_mutating_operation(operation)


def _index_writes_by_revision(completed: list[Operation]) -> dict[int, Operation]:
    writes: dict[int, Operation] = {}
    for operation in completed:
        if operation.has_changed_store:
            revision = _get_revision(operation)
            if revision < 1:
                raise LinearizabilityViolation("a write has revision 0, that of the empty store", operation)
            if revision in writes:
                raise LinearizabilityViolation(
                    f"two writes have revision {revision}", writes[revision], operation
                )
            writes[revision] = operation
    return writes


def _check_real_time_order(completed: list[Operation]) -> None:
    """Check that no operation, except a stale read, is ordered before one that returned before its call."""
    by_return_time = sorted(completed, key=lambda op: op.end)
    # The operation with the highest revision among those that returned before the current call.
    highest_returned: Operation | None = None
    returned_count = 0
    for operation in sorted(completed, key=lambda op: op.call):
        while by_return_time[returned_count].end < operation.call:
            returned = by_return_time[returned_count]
            if highest_returned is None or _get_revision(returned) > _get_revision(highest_returned):
                highest_returned = returned
            returned_count += 1
        if highest_returned is None or operation.is_stale_read:
            continue
        revision = _get_revision(operation)
        min_revision = _get_revision(highest_returned)
        if operation.has_changed_store and revision <= min_revision:
            reason = f"a write has revision {revision}, but {min_revision} was returned before it was called"
            raise LinearizabilityViolation(reason, highest_returned, operation)
        if revision < min_revision:
            reason = f"a response has revision {revision}, but {min_revision} was returned before its call"
            raise LinearizabilityViolation(reason, highest_returned, operation)


@dataclass(slots=True)
class _KnownKeyState:
    """A key's last known state, and the operation whose response showed it."""

    # None if the key is absent. Within an ``Item``, fields that no response has shown are None.
    item: Item | None
    known_at_revision: int
    observed_by: Operation | None


class _HistoryReplayer:
    """A model of the store that replays writes in revision order, and checks responses against its state."""

    def __init__(self, gaps: MissingRevisions) -> None:
        self._gaps = gaps
        self._key_states: dict[bytes, _KnownKeyState] = {}
        # Sorted in ascending order.
        self._existing_keys: list[bytes] = []

    def apply_inferred_put(self, revision: int) -> None:
        """Check and apply a put that didn't report ``revision`` itself, but shows up in another response."""
        put = self._gaps.observed_puts[revision]
        item = self._check_version_and_infer_metadata(put.key, put.item, revision, put.observed_by)
        self._set_key_state(put.key, item, revision, put.observed_by)

    def apply_completed_write(self, revision: int, operation: Operation) -> None:
        """Check and apply a write whose own response reported ``revision``."""
        action = operation.action
        result = operation.result
        if isinstance(action, Increment) and isinstance(result, IncrementResult):
            # The search checks the sum.
            value = None if result.value is None else b"%d" % result.value
            item = Item(value, mod_revision=revision, version=result.version)
            item = self._check_version_and_infer_metadata(action.key, item, revision, operation)
            self._set_key_state(action.key, item, revision, operation)
            return
        if not isinstance(action, Put | Delete):
            raise ValueError(f"not an operation of a key-value store: {action}")
        state = self._get_key_state(action.key)
        may_have_changed = self._may_have_changed(action.key, up_to_revision=revision - 1)
        if not may_have_changed and not _condition_holds(action.condition, state.item):
            raise self._make_violation(operation, state, "a write was applied, but its condition didn't hold")
        if isinstance(action, Delete):
            if state.item is None and not may_have_changed:
                raise self._make_violation(operation, state, "a delete removed a key that didn't exist")
            self._set_key_state(action.key, None, revision, operation)
        elif isinstance(result, WriteResult):
            item = Item(action.value, create_revision=None, mod_revision=revision, version=result.version)
            item = self._check_version_and_infer_metadata(action.key, item, revision, operation)
            self._set_key_state(action.key, item, revision, operation)

    def _check_version_and_infer_metadata(
        self, key: bytes, item: Item, revision: int, operation: Operation
    ) -> Item:
        """Check the version of a newly put ``item``, and infer its missing fields from the prior state."""
        state = self._get_key_state(key)
        previous = state.item
        version = item.version
        create_revision = item.create_revision
        if not self._may_have_changed(key, up_to_revision=revision - 1):
            expected_version: int | None = None
            if previous is None:
                expected_version = 1
            elif previous.version is not None:
                expected_version = previous.version + 1
            if None not in (version, expected_version) and version != expected_version:
                reason = f"a put made version {version} of a key whose next version was {expected_version}"
                raise self._make_violation(operation, state, reason)
            if version is None:
                version = expected_version
            if previous is not None and create_revision is None:
                create_revision = previous.create_revision
        if version == 1:
            create_revision = revision
        return Item(item.value, create_revision, revision, version)

    def check_non_mutating_operation(self, operation: Operation) -> None:
        """Check an operation that changed nothing: a read, a failed condition or a no-op delete."""
        action = operation.action
        result = operation.result
        revision = _get_revision(operation)
        match result:
            case ReadResult(item):
                self._check_and_record_key_state(_get_key(operation), item, revision, operation)
            case DeleteResult():
                self._check_and_record_key_state(_get_key(operation), None, revision, operation)
            case ConditionNotMet(mod_revision):
                self._check_failed_condition(mod_revision, revision, operation)
            case ListResult():
                assert isinstance(action, List)
                self._check_and_record_list_page(action, result, revision, operation)

    def _check_failed_condition(self, mod_revision: int | None, revision: int, operation: Operation) -> None:
        """Check that a write was rightly rejected.

        ``mod_revision`` is from the response: 0 if the key is absent, and None if it wasn't observed.
        """
        key = _get_key(operation)
        if mod_revision is not None:
            item = None if mod_revision == 0 else Item(mod_revision=mod_revision)
            self._check_and_record_key_state(key, item, revision, operation)
        if isinstance(operation.action, Increment):
            # The search checks the refusal.
            return
        state = self._get_key_state(key)
        condition = getattr(operation.action, "condition", None)
        may_have_changed = self._may_have_changed(key, up_to_revision=revision)
        if not may_have_changed and _condition_holds(condition, state.item, if_unknown=False):
            raise self._make_violation(operation, state, "rejected, although its condition held")

    def _check_and_record_key_state(
        self, key: bytes, item: Item | None, revision: int, operation: Operation
    ) -> None:
        """Check that ``key`` can be ``item`` (None: absent) at ``revision``, and record the observation."""
        state = self._get_key_state(key)
        # If the response shows a ``mod_revision``, the put with that revision has already been replayed.
        # Otherwise, a write at an unobserved revision may explain the response.
        lacks_mod_revision = item is None or item.mod_revision is None
        if lacks_mod_revision and self._may_have_changed(key, revision, only_deletes=item is None):
            self._set_key_state(key, item, revision, operation)
            return
        merged = _merge_items(state.item, item)
        both_absent = state.item is None and item is None
        if merged is None and not both_absent:
            reason = (
                f"a response at revision {revision} shows {_describe_item(item)} "
                f"for the key {_format_bytes(key)}, but others imply {_describe_item(state.item)}"
            )
            raise self._make_violation(operation, state, reason)
        self._set_key_state(key, merged, revision, operation)

    def _check_and_record_list_page(
        self, request: List, result: ListResult, revision: int, operation: Operation
    ) -> None:
        """Check a list page: its order and range, the keys that it includes and omits, and ``more``."""
        keys = [key for key, _ in result.items]
        if keys != sorted(set(keys), reverse=request.reverse):
            raise LinearizabilityViolation("a page's keys are out of order or repeated", operation)
        if len(keys) > request.limit or any(not _is_in_page_range(request, key) for key in keys):
            raise LinearizabilityViolation("a page has keys outside its range, or too many", operation)

        for key, item in result.items:
            self._check_and_record_key_state(key, item, revision, operation)
        listed_keys = set(keys)
        covered_keys, keys_beyond_page = split_keys_at_page_end(request, result, self._existing_keys)
        for key in covered_keys:
            if key not in listed_keys:
                self._check_and_record_key_state(key, None, revision, operation)

        # If any revision is unaccounted for, its write may have created a further key.
        if result.more and not keys_beyond_page and not self._gaps.unobserved_revisions:
            raise LinearizabilityViolation(
                "a page says that there are more keys, but there are none", operation
            )
        if result.more is False and keys_beyond_page:
            next_key = keys_beyond_page[0]
            if not self._may_have_changed(next_key, revision, only_deletes=True):
                reason = f"a page says that there are no more keys, but {next_key!r} follows"
                raise self._make_violation(operation, self._get_key_state(next_key), reason)

    def _may_have_changed(self, key: bytes, up_to_revision: int, *, only_deletes: bool = False) -> bool:
        """Return whether a write with an unknown outcome may have changed ``key`` since it was last seen."""
        known_at_revision = self._get_key_state(key).known_at_revision
        return self._gaps.may_contain_write(key, known_at_revision, up_to_revision, only_deletes=only_deletes)

    def _get_key_state(self, key: bytes) -> _KnownKeyState:
        return self._key_states.get(key) or _KnownKeyState(item=None, known_at_revision=0, observed_by=None)

    def _set_key_state(
        self, key: bytes, item: Item | None, revision: int, observed_by: Operation | None
    ) -> None:
        existed = self._get_key_state(key).item is not None
        self._key_states[key] = _KnownKeyState(item, revision, observed_by)
        if item is not None and not existed:
            insort(self._existing_keys, key)
        elif item is None and existed:
            del self._existing_keys[bisect_left(self._existing_keys, key)]

    def _make_violation(
        self, operation: Operation, state: _KnownKeyState, reason: str
    ) -> LinearizabilityViolation:
        """Build a violation that blames ``operation``, and the operation that established ``state``."""
        if state.observed_by is None or state.observed_by is operation:
            return LinearizabilityViolation(reason, operation)
        return LinearizabilityViolation(reason, state.observed_by, operation)


def _merge_items(expected: Item | None, observed: Item | None) -> Item | None:
    """Merge two partial views of an item. Return None if they conflict, or if either is None."""
    if expected is None or observed is None:
        return None
    merged = expected.fill_missing_from(observed)
    return merged if merged == observed.fill_missing_from(expected) else None


def _condition_holds(condition: Condition | None, item: Item | None, *, if_unknown: bool = True) -> bool:
    """Return whether ``condition`` holds for ``item``, or ``if_unknown`` if its mod revision is unknown."""
    if condition is None:
        return True
    mod_revision = 0 if item is None else item.mod_revision
    return if_unknown if mod_revision is None else condition.holds(mod_revision)


def _is_in_page_range(request: List, key: bytes) -> bool:
    return request.start <= key and (request.end is None or key < request.end)


def _describe_item(item: Item | None) -> str:
    if item is None:
        return "no value"
    parts = [] if item.value is None else [f"value {_format_bytes(item.value)}"]
    fields = ((name, getattr(item, name)) for name in ("create_revision", "mod_revision", "version"))
    parts += (f"{name} {number}" for name, number in fields if number is not None)
    return ", ".join(parts) or "a value"


def _format_bytes(raw: bytes) -> str:
    return ascii(raw.decode("utf-8", "surrogateescape"))
