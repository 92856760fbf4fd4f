"""Tests for the read-ahead of a blocking watch, in virtual time. Threads and signals have system tests."""

from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import ExitStack, closing
from itertools import islice
from typing import Any

import pytest

from raftkv import BlockingIterator, Client, Put, RevisionCompacted, Watch
from raftkv.client.sync.buffers import MAX_READ_AHEAD_BYTES, MAX_READ_AHEAD_EVENTS
from raftkv.client.sync.runner import CoroutineRunner
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.cli.in_memory import patch_blocking_client
from tests.support.client.node import REALISTIC_LIMITS
from tests.support.client.streams import format_change_event, format_progress_event
from tests.support.client.stub import StubNode, StubStream
from tests.support.virtual_time import MemoryLoop

# Returns a watch that receives these server-sent events, and then nothing.
WatchFactory = Callable[..., Watch]


@pytest.fixture(autouse=True)
def _run_in_memory(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    patch_blocking_client(loop, monkeypatch)


@pytest.fixture
def client(loop: MemoryLoop) -> Iterator[Client]:
    """A client of a node that sends progress reports every 15 s, like a real one."""

    def send_heartbeat() -> None:
        node.service.hub.wake_all_with_heartbeat()
        loop.call_later(15, send_heartbeat)

    with closing(RestNode(loop, REALISTIC_LIMITS)) as node, Client(node.url, learn=False) as client:
        loop.call_later(15, send_heartbeat)
        yield client


@pytest.fixture
def watch_of(loop: MemoryLoop) -> Iterator[WatchFactory]:
    def create(*events: str) -> Watch:
        node = loop.run(StubNode([StubStream("".join(events), ends=False)]).__aenter__())
        stack.callback(lambda: loop.run(node.close()))
        client = stack.enter_context(Client(node.url, learn=False))
        return stack.enter_context(client.watch(prefix="", from_revision=1))

    with ExitStack() as stack:
        yield create


def format_revision(revision: int, keys: str = "k") -> str:
    """Format a revision that writes one key for each letter."""
    ids = [*(f"{revision}.{number}" for number in range(1, len(keys))), str(revision)]
    return "".join(
        format_change_event(event_id, revision, key) for event_id, key in zip(ids, keys, strict=True)
    )


def count_buffered(loop: MemoryLoop, watch: Watch) -> list[int]:
    """Let the watch read ahead, and return the number of events in each buffered batch."""
    loop.skip(1)
    return [len(batch.events) for batch in watch._buffer._items]


def is_fetching(watch: Watch) -> bool:
    task = watch._buffer._fetch_task
    return task is not None and not task.done()


@pytest.mark.parametrize("keys", ["a", "abcd"])
def test_read_ahead_is_bounded_in_events(loop: MemoryLoop, watch_of: WatchFactory, keys: str) -> None:
    limit = MAX_READ_AHEAD_EVENTS // len(keys)
    watch = watch_of(*(format_revision(revision, keys) for revision in range(1, 3 * limit)))
    batches = watch.together()
    buffered = {}
    for revision in range(1, limit + 3):
        assert (len(next(batches)), watch.revision) == (len(keys), revision)
        buffered[revision] = sum(count_buffered(loop, watch))
    assert max(buffered.values()) == buffered[2] == buffered[limit + 2] == MAX_READ_AHEAD_EVENTS - len(keys)


@pytest.mark.parametrize(("previous", "limit"), [(False, 8), (True, 4)])
def test_read_ahead_is_bounded_in_bytes(loop: MemoryLoop, client: Client, previous: bool, limit: int) -> None:
    revisions = [client.put("k", b"x" * (MAX_READ_AHEAD_BYTES // 8)).revision for _ in range(12)]
    with client.watch("k", from_revision=revisions[0], previous=previous) as watch:
        events = [next(watch), next(watch)]
        assert sum(count_buffered(loop, watch)) == limit - 1
        events += islice(watch, 10)
    assert [event.revision for event in events] == revisions


def test_progress_reports_are_bounded(loop: MemoryLoop, watch_of: WatchFactory) -> None:
    watch = watch_of(*map(format_progress_event, range(2 * MAX_READ_AHEAD_EVENTS)))
    assert next(watch.together()) == ()
    assert count_buffered(loop, watch) == [0] * (MAX_READ_AHEAD_EVENTS - 1)


def test_revision_larger_than_limit_is_delivered_whole(watch_of: WatchFactory) -> None:
    watch = watch_of(format_revision(1), format_revision(2, "k" * (MAX_READ_AHEAD_EVENTS + 1)))
    assert [len(batch) for batch in islice(watch.together(), 2)] == [1, MAX_READ_AHEAD_EVENTS + 1]


@pytest.mark.parametrize(
    "read", [next, lambda watch: next(iter(watch)), lambda watch: watch.poll(1)], ids=["next", "for", "poll"]
)
def test_revision_counts_only_received_events(
    loop: MemoryLoop, watch_of: WatchFactory, read: Callable[[Watch], Any]
) -> None:
    watch = watch_of(
        format_revision(1, "a"),
        format_revision(3, "b"),
        format_revision(7, "cde"),
        format_progress_event(8),
        format_revision(9, "f"),
        format_revision(11, "gh"),
        format_progress_event(20),
    )
    revisions = {}
    for _ in range(8):
        event = read(watch)
        loop.skip(1)
        revisions[event.key] = watch.revision
    assert revisions == {"a": 1, "b": 3, "c": 6, "d": 6, "e": 7, "f": 9, "g": 10, "h": 11}
    assert (watch.poll(1), watch.revision) == (None, 20)


def test_together_iterators_share_buffer_with_watch(loop: MemoryLoop, watch_of: WatchFactory) -> None:
    watch = watch_of(
        format_revision(1), format_revision(2), format_revision(3, "abc"), format_progress_event(9)
    )
    assert [next(watch.together())[0].revision for _ in range(2)] == [1, 2]
    assert (count_buffered(loop, watch), watch.revision) == ([3, 0], 2)
    assert (next(watch).key, watch.revision) == ("a", 2)
    assert ([event.key for event in next(watch.together())], watch.revision) == (["b", "c"], 3)
    assert (next(watch.together()), watch.revision) == ((), 9)


def test_starting_again_does_not_skip_buffered_events(loop: MemoryLoop, watch_of: WatchFactory) -> None:
    watch = watch_of(*map(format_revision, range(1, 5)))
    list(islice(watch, 2))
    assert count_buffered(loop, watch) == [1, 1]
    watch.start()
    assert watch.revision == 2


def test_revision_is_known_after_start(client: Client) -> None:
    revision = client.put("k", "v").revision
    with client.watch("k") as watch:
        assert watch.revision == revision


def test_error_is_raised_once_after_buffered_events(loop: MemoryLoop, watch_of: WatchFactory) -> None:
    watch = watch_of(*map(format_revision, range(1, 5)), 'event: compacted\ndata: {"oldest": 9}\n\n')
    list(islice(watch, 2))
    assert (count_buffered(loop, watch), is_fetching(watch), watch.revision) == ([1, 1], False, 2)
    assert [event.revision for event in islice(watch, 2)] == [3, 4]
    with pytest.raises(RevisionCompacted):
        next(watch)
    assert (list(watch), watch.revision) == ([], 4)


@pytest.mark.parametrize("how", ["close", "close together", "stop"])
def test_loop_ends_without_delivering_or_counting_buffered_events(
    loop: MemoryLoop, client: Client, how: str
) -> None:
    first = client.batch([Put("k", str(number)) for number in range(5)]).revision - 4
    with client.watch("k", from_revision=first) as watch:
        end = {"close": watch.close, "close together": watch.together().close, "stop": client.stop}[how]
        for event in watch:
            if event.revision == first + 1:
                assert count_buffered(loop, watch) == [1, 1, 1]
                end()
        assert watch.revision == first + 1


def test_revision_does_not_follow_read_ahead_across_shard_move(loop: MemoryLoop) -> None:
    with (
        closing(GroupPair(loop)) as groups,
        Client(groups.home.url, learn=False) as client,
        client.watch(KEY) as watch,
    ):
        revisions = [client.put(KEY, "before").revision for _ in range(3)]
        list(islice(watch, 2))
        groups.move("g2")
        revisions += [client.put(KEY, "after").revision for _ in range(2)]
        assert count_buffered(loop, watch)[:2] == [1, 0]
        assert watch.revision == revisions[1]
        assert [(event.revision, watch.revision) for event in islice(watch, 2)] == [
            (revision, revision) for revision in revisions[2:4]
        ]
        with client.watch(KEY, from_revision=watch.revision + 1) as resumed:
            assert next(resumed).revision == next(watch).revision == revisions[4]


def test_waiting_for_one_change_reads_nothing_ahead(loop: MemoryLoop, watch_of: WatchFactory) -> None:
    watch = watch_of(format_progress_event(0), format_revision(1), format_revision(2))
    next(watch)
    assert (count_buffered(loop, watch), is_fetching(watch)) == ([], False)


def test_idle_watch_stops_reading_ahead(loop: MemoryLoop, client: Client) -> None:
    with client.watch("k") as watch:
        for _ in range(2):
            client.put("k", "v")
            next(watch)
        assert is_fetching(watch)
        loop.skip(16)
        assert not is_fetching(watch)
        assert client.put("k", "v").revision == next(watch).revision


def test_rare_polls_do_not_fall_behind_progress_reports(loop: MemoryLoop, client: Client) -> None:
    with client.watch("k") as watch:
        for _ in range(3):
            assert watch.poll(0) is None
            loop.skip(60)
            assert is_fetching(watch)
        revision = client.put("k", "v").revision
        loop.skip(1)
        event = watch.poll(0)
        assert event is not None
        assert event.revision == revision


def test_poll_has_change_that_arrived_after_previous_poll_timed_out(loop: MemoryLoop, client: Client) -> None:
    with client.watch("k") as watch:
        for _ in range(4):
            assert watch.poll(0) is None
            loop.skip(60)
            assert is_fetching(watch)
            revision = client.put("k", "v").revision
            loop.skip(1)
            event = watch.poll(0)
            assert event is not None
            assert event.revision == revision


def test_watch_with_patience_does_not_read_while_program_is_busy(loop: MemoryLoop, client: Client) -> None:
    """An outage in that time would end the watch, even if it is over by the next read."""
    with client.watch("k", patience=1) as watch:
        for _ in range(3):
            revision = client.put("k", "v").revision
            assert next(watch).revision == revision
            loop.skip(1)
            assert not is_fetching(watch)


def test_progress_reports_do_not_extend_poll_timeout(loop: MemoryLoop, client: Client) -> None:
    with client.watch("k") as watch:
        started_s = loop.time()
        assert watch.poll(40) is None
        assert loop.time() - started_s == pytest.approx(40)


def test_iterator_of_states_does_not_read_ahead(loop: MemoryLoop) -> None:
    async def states() -> AsyncGenerator[float]:
        while True:
            yield loop.time()

    with BlockingIterator(CoroutineRunner(), states()) as iterator:
        for _ in range(3):
            assert next(iterator) == pytest.approx(loop.time())
            loop.skip(1)


@pytest.mark.parametrize("style", ["for", "next"])
def test_buffered_events_are_taken_without_entering_runtime(
    watch_of: WatchFactory, monkeypatch: pytest.MonkeyPatch, style: str
) -> None:
    watch = watch_of(format_revision(1, "abcdef"))
    events = iter(watch) if style == "for" else watch
    assert next(events).key == "a"
    with monkeypatch.context() as patch:
        patch.setattr(watch._runner, "run", None)
        assert [next(events).key for _ in range(5)] == list("bcdef")
    assert watch.revision == 1


def test_scan_enters_runtime_once_per_page(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.client.reads.KEYS_PER_PAGE", 3)
    client.batch([Put(key, "") for key in "abcdefg"])
    items = client.scan(after="g", reverse=True, limit=5)
    assert next(items).key == "f"
    with monkeypatch.context() as patch:
        patch.setattr(client._runner, "run", None)
        assert [next(items).key for _ in range(2)] == ["e", "d"]
    assert [item.key for item in items] == ["c", "b"]
