"""Tests for ``WatchHub``, including a model test against a list of all events.

Each watcher must receive its changes once, in order and in whole revisions, or get ``CompactedError``. A
watcher with pending changes must be woken.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from raftkv.state_machine.store import history, watch
from raftkv.state_machine.store.history import ChangeHistory, CompactedError
from raftkv.state_machine.store.row import pack_row, unpack_mod_revision
from raftkv.state_machine.store.store import Store, prefix_end
from raftkv.state_machine.store.watch import Watcher, WatchHub
from tests.support.scale import examples

KEYS = [b"a", b"ab", b"abc", b"b", b"ba", b"c", b"a\xff", b"\xff"]
CHANGES = st.dictionaries(st.sampled_from(KEYS), st.none() | st.binary(max_size=3), min_size=1, max_size=8)
Event = tuple[int, bytes, bool]  # revision, key, whether it was put


def commit_changes(store: Store, changes: dict[bytes, bytes | None]) -> None:
    """Commit the changes at one revision."""
    revision = store.revision + 1
    store.commit(
        {
            key: None if value is None else pack_row(value, revision, revision, 1, None)
            for key, value in changes.items()
        }
    )


@dataclass(eq=False)
class TrackedWatcher:
    """A watcher, with its key filter and the events that it has received."""

    first: int  # revision
    wants: Callable[[bytes], bool]
    watcher: Watcher
    events: list[Event] = field(default_factory=list)
    was_woken: bool = False  # since its last pull
    is_awake: bool = False


class HubAgainstList(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.store = Store()
        self.store.history = ChangeHistory(0)
        self.soon: list[Callable[[], None]] = []
        self.rests: list[Callable[[], None]] = []
        self.hub = WatchHub(self.store, self.soon.append, lambda delay_s, end: self.rests.append(end))
        self.hub.min_watchers_to_rest = 1
        self.made: list[dict[bytes, bytes | None]] = []
        self.events: list[Event] = []
        self.seers: list[TrackedWatcher] = []

    # -- store operations ----------------------------------------------------------------------------------

    @rule(changes=CHANGES, times=st.integers(1, 6), looks=st.booleans())
    def write(self, changes: dict[bytes, bytes | None], times: int, looks: bool) -> None:
        for _ in range(times):
            existing_keys = {key for key in KEYS if self.store.get_row(key) is not None}
            self.made.append(changes)
            commit_changes(self.store, changes)
            revision = self.store.revision
            self.events += [
                (revision, key, value is not None)
                for key, value in changes.items()
                if value is not None or key in existing_keys
            ]
        if looks:
            self.hub.poll_changes()

    @rule(back=st.integers(0, 8))
    def compact(self, back: int) -> None:
        assert self.store.history is not None
        self.store.before_compaction()
        self.store.history.compact(self.store.revision - back)

    @rule(more=st.lists(CHANGES, max_size=12), back=st.integers(0, 16))
    def install_a_snapshot(self, more: list[dict[bytes, bytes | None]], back: int) -> None:
        """Install the store of a node that is ahead, and may have compacted more history."""
        other = Store()
        other.history = ChangeHistory(0)
        for changes in self.made:
            commit_changes(other, changes)
        local_store = self.store
        self.store = other
        for changes in more:
            self.write(changes, 1, looks=False)
        self.store = local_store
        other.history.compact(other.revision - back)
        local_store.replace_contents(other)
        self.hub.poll_changes()

    # -- watcher operations --------------------------------------------------------------------------------

    @rule(start=st.sampled_from(KEYS), kind=st.sampled_from("kpr"), after=st.integers(-8, 3) | st.none())
    def begin(self, start: bytes, kind: str, after: int | None) -> None:
        """Start watching after a past, future or current revision."""
        position = None if after is None else max(0, self.store.revision + after)
        end = prefix_end(start)
        wants: Callable[[bytes], bool]
        box: list[TrackedWatcher] = []

        def wake() -> None:
            assert not box[0].was_woken, "once, until it has pulled"
            box[0].was_woken = box[0].is_awake = True

        match kind:
            case "k":
                watcher = self.hub.watch_key(start, position, wake)
                wants = lambda key: key == start  # noqa: E731
            case "p":
                watcher = self.hub.watch_prefix(start, end, position, wake)
                wants = lambda key: key.startswith(start)  # noqa: E731
            case _:
                watcher = self.hub.watch_range(start, None, position, wake)
                wants = lambda key: key >= start  # noqa: E731
        first = (self.store.revision if position is None else position) + 1
        box.append(TrackedWatcher(first, wants, watcher))
        self.seers += box

    @precondition(lambda self: self.seers)
    @rule(number=st.integers(0, 100))
    def end(self, number: int) -> None:
        self.hub.remove(self.seers.pop(number % len(self.seers)).watcher)

    @rule()
    def others_had_their_turns(self) -> None:
        soon = self.soon.copy()
        self.soon.clear()
        for work in soon:
            work()

    @precondition(lambda self: self.rests)
    @rule()
    def end_a_rest(self) -> None:
        self.rests.pop(0)()

    @rule()
    def beat(self) -> None:
        self.hub.wake_all_with_heartbeat()

    @precondition(lambda self: any(tracked.is_awake for tracked in self.seers))
    @rule(number=st.integers(0, 100))
    def pull(self, number: int) -> None:
        awake = [tracked for tracked in self.seers if tracked.is_awake]
        self._pull(awake[number % len(awake)])

    def _pull(self, tracked: TrackedWatcher) -> None:
        assert self.store.history is not None
        tracked.was_woken = False
        try:
            pulled = tracked.watcher.pull()
        except CompactedError:
            assert tracked.watcher.position < self.store.history.compacted_revision, (
                "what it needs next is gone"
            )
            self._check(tracked)
            self.hub.remove(tracked.watcher)
            self.seers.remove(tracked)
            return
        tracked.is_awake = pulled.has_more
        tracked.events += [(revision, key, new is not None) for revision, key, _, new in pulled.changes]
        for revision, _, _, new in pulled.changes:
            assert new is None or unpack_mod_revision(new) == revision
        self._check(tracked)

    def _check(self, tracked: TrackedWatcher) -> None:
        """Assert that the watcher has received exactly the matching events up to its position."""
        last = tracked.watcher.position
        assert tracked.events == [
            event for event in self.events if tracked.first <= event[0] <= last and tracked.wants(event[1])
        ]

    def teardown(self) -> None:
        """Drain the woken watchers, and check that no watcher has missed an event."""
        self.hub.poll_changes()
        while self.soon or self.rests or any(tracked.is_awake for tracked in self.seers):
            if self.rests:
                self.end_a_rest()
            self.others_had_their_turns()
            for tracked in [candidate for candidate in self.seers if candidate.is_awake]:
                self._pull(tracked)
        for tracked in self.seers:
            self._check(tracked)
            wanted = [event for event in self.events if tracked.first <= event[0] and tracked.wants(event[1])]
            assert tracked.events == wanted, "it sleeps, and there is something for it"
        for tracked in self.seers:
            self.hub.remove(tracked.watcher)
        assert not any(
            (len(self.hub), self.hub._key_groups, self.hub._prefix_groups_by_length, self.hub._range_groups)
        )


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the batch limits, so that a few changes span several batches."""
    monkeypatch.setattr(watch, "_MAX_CHANGES_PER_POLL", 5)
    monkeypatch.setattr(watch, "_CHANGES_SCANNED_PER_PULL", 2)
    monkeypatch.setattr(watch, "_MAX_PULL_BYTES", 60)
    monkeypatch.setattr(history, "_CHUNK_CHANGES", 2)
    monkeypatch.setattr(watch, "_MAX_WATCHERS_WOKEN_PER_CALL", 2)


HubAgainstList.TestCase.settings = examples(40, stateful_step_count=40)


TestHub = HubAgainstList.TestCase


class CountingHub(WatchHub):
    """A hub that counts the watchers that polling visits."""

    touched = 0

    def _wake_group(self, group: watch._WatcherSet, first: int, last: int) -> None:
        self.touched += len(group)
        super()._wake_group(group, first, last)


def test_poll_visits_only_watchers_of_changed_keys() -> None:
    store = Store()
    store.history = ChangeHistory(0)
    hub = CountingHub(store, lambda work: None)
    for number in range(1000):
        hub.watch_key(b"k%d" % number, None, lambda: None)
        hub.watch_prefix(b"p%d" % number, prefix_end(b"p%d" % number), None, lambda: None)
    commit_changes(store, {b"other": b"v"})
    hub.poll_changes()
    assert hub.touched == 0
    commit_changes(store, {b"k7": b"v", b"p8": b"v"})
    hub.poll_changes()
    assert hub.touched == 2


def test_poll_visits_each_watcher_once_when_several_of_its_keys_change() -> None:
    store = Store()
    store.history = ChangeHistory(0)
    hub = CountingHub(store, lambda work: None)
    for _ in range(10):
        hub.watch_prefix(b"p", b"q", None, lambda: None)
    for number in range(3):
        commit_changes(store, {b"p%d" % number: b"v"})
    hub.poll_changes()
    assert hub.touched == 10


def test_closed_hub_wakes_existing_and_later_watchers() -> None:
    store = Store()
    soon = list[Callable[[], None]]()
    woken = list[int]()
    hub = WatchHub(store, soon.append)
    for number in range(3):
        hub.watch_key(b"k", None, lambda number=number: woken.append(number))  # type: ignore[misc]
    hub.close()
    hub.watch_key(b"k", None, lambda: woken.append(3))
    while soon:
        soon.pop()()
    assert woken == [0, 1, 2, 3]


def test_skip_to_latest_drops_past_changes_and_delivers_later_changes() -> None:
    store = Store()
    store.history = ChangeHistory(0)
    hub = WatchHub(store, lambda work: None)
    watcher = hub.watch_key(b"k", None, lambda: None)
    commit_changes(store, {b"k": b"v"})
    watcher.skip_to_latest()
    assert (watcher.position, watcher.pull().changes) == (1, [])
    commit_changes(store, {b"k": b"w"})
    assert [change[0] for change in watcher.pull().changes] == [2]


def test_heartbeat_wakes_watchers_in_bounded_batches() -> None:
    store = Store()
    soon = list[Callable[[], None]]()
    woken = list[int]()
    hub = WatchHub(store, soon.append)
    for number in range(5):
        hub.watch_key(b"k", None, lambda number=number: woken.append(number))  # type: ignore[misc]
    hub.wake_all_with_heartbeat()
    counts = []
    while soon:
        soon.pop()()
        counts.append(len(woken))
    assert counts == [2, 4, 5]


def test_revision_with_many_changes_is_scanned_incrementally_but_delivered_in_one_batch() -> None:
    store = Store()
    hub = WatchHub(store, lambda work: None)
    first, other, interrupted = (
        hub.watch_range(start, None, None, lambda: None) for start in (b"k1", b"x", b"k")
    )
    keys = [b"k%02d" % number for number in range(100)]
    commit_changes(store, dict.fromkeys(keys, b"v"))

    def pulls(watcher: Watcher) -> list[list[bytes]]:
        batches = []
        while watcher.position < store.revision:
            batches.append([change[1] for change in watcher.pull().changes])
        return batches

    *steps, last = pulls(first)
    assert (len(steps) >= len(keys) // watch._CHANGES_SCANNED_PER_PULL, any(steps), last) == (
        True,
        False,
        keys[10:],
    )
    assert pulls(other) == [[], []], "the first one has found out where the keys are"
    interrupted.pull()
    store.history.compact(store.revision)
    assert not interrupted.are_next_changes_compacted
    assert pulls(interrupted)[-1] == keys
    assert hub.cached_searcher is None


class WatchedPrefix:
    """Watchers of the prefix ``p``, on a clock that only their deliveries advance."""

    def __init__(self, watcher_count: int, delivery_s: float) -> None:
        self.store = Store()
        self.store.history = ChangeHistory(0)
        self.now_s = 0.0
        self.soon: list[Callable[[], None]] = []
        self.rests: list[tuple[float, Callable[[], None]]] = []
        self.hub = WatchHub(
            self.store, self.soon.append, lambda *rest: self.rests.append(rest), self.get_time
        )
        self._cost_s = delivery_s / watcher_count
        # The revisions of each delivery, for each watcher.
        self.deliveries = [self.add_watcher(b"p") for _ in range(watcher_count)]

    def get_time(self) -> float:
        return self.now_s

    def add_watcher(self, prefix: bytes) -> list[list[int]]:
        deliveries = []

        def deliver() -> None:
            self.now_s += self._cost_s
            deliveries.append([change[0] for change in watcher.pull().changes])

        watcher = self.hub.watch_prefix(prefix, prefix_end(prefix), None, deliver)
        return deliveries

    def _run_callbacks(self) -> None:
        while self.soon:
            self.soon.pop(0)()

    def write(self, key: bytes = b"p") -> None:
        commit_changes(self.store, {key: b"v"})
        self.hub.poll_changes()
        self._run_callbacks()

    def end_rest(self) -> float:
        ((delay_s, end),) = self.rests
        self.rests.clear()
        end()
        self._run_callbacks()
        return delay_s


@pytest.mark.parametrize(("delivery_s", "rest_s"), [(0.2, 0.2), (5, 1)])
def test_large_group_rests_as_long_as_its_delivery_took_then_gets_all_changes_at_once(
    delivery_s: float, rest_s: float
) -> None:
    group = WatchedPrefix(50, delivery_s)
    for _ in range(3):
        group.write()
    assert group.deliveries == [[[1]]] * 50
    assert group.end_rest() == pytest.approx(rest_s)
    assert group.deliveries == [[[1], [2, 3]]] * 50

    # After a rest without changes, the next one is a first change again.
    group.end_rest()
    group.write()
    assert group.deliveries == [[[1], [2, 3], [4]]] * 50


def test_small_group_is_not_delayed_even_beside_a_resting_one() -> None:
    small = WatchedPrefix(49, delivery_s=5)
    small.write()
    assert not small.rests

    large = WatchedPrefix(50, delivery_s=5)
    deliveries = large.add_watcher(b"p/")
    for _ in range(3):
        large.write(b"p/1")
    assert deliveries == [[1], [2], [3]]
