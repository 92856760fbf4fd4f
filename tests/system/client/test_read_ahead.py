"""Tests for the threads of a blocking watch, and for Ctrl-C. Its limits and ``revision`` have unit tests."""

import gc
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count, islice
from pathlib import Path
from types import FrameType

import pytest

from raftkv import Client, Event, Put, Watch
from raftkv.client.runtime import threads
from raftkv.client.sync import buffers
from tests.support.api.node import RestNode
from tools.harness.waiting import DEADLINE_S, block_until


@pytest.fixture
def started_threads(monkeypatch: pytest.MonkeyPatch) -> list[threading.Thread]:
    """The threads that clients have started."""
    started = []
    start = threads.start_thread

    def record_and_run(run: Callable[[], object]) -> None:
        started.append(threading.current_thread())
        run()

    monkeypatch.setattr(threads, "start_thread", lambda run: start(lambda: record_and_run(run)))
    return started


@pytest.fixture
def _no_cycle_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def test_watch_starts_one_thread_for_many_past_events(
    client: Client, started_threads: list[threading.Thread]
) -> None:
    total = 1 + 3 * buffers.MAX_READ_AHEAD_EVENTS
    last = client.batch([Put(f"k{number}", "") for number in range(total)]).revision
    with client.watch(prefix="k", from_revision=last - total + 1) as watch:
        assert [event.key for event in islice(watch, total)] == [f"k{number}" for number in range(total)]
    assert len(started_threads) == 1 + 3


def test_watch_delivers_each_event_without_waiting_for_more(client: Client) -> None:
    with client.watch("k") as watch:
        for _ in range(2):
            assert client.put("k", "").revision == next(watch).revision
        fetch = watch._buffer._fetch_task
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(next, watch)
            block_until(lambda: watch._buffer._notifier._listeners)
            assert client.put("k", "").revision == waiting.result(DEADLINE_S).revision
        assert watch._buffer._fetch_task is fetch


@pytest.mark.usefixtures("_no_cycle_collection")
@pytest.mark.parametrize(
    "read",
    [
        pytest.param(lambda watch: list(islice(watch, 2)), id="for"),
        pytest.param(lambda watch: (next(watch), next(watch)), id="next"),
        pytest.param(lambda watch: list(islice(watch.together(), 3)), id="together"),
        pytest.param(
            lambda watch: [watch.poll(timeout) for timeout in (DEADLINE_S, DEADLINE_S, 0)], id="poll"
        ),
    ],
)
def test_abandoned_watch_leaves_no_thread_or_connection(
    node: RestNode, client: Client, started_threads: list[threading.Thread], read: Callable[[Watch], object]
) -> None:
    last = client.batch([Put("k", "1"), Put("k", "2")]).revision
    watch = client.watch("k", from_revision=last - 1)
    read(watch)
    assert started_threads[-1].is_alive()
    assert len(node.service.hub) == 1
    del watch
    block_until(lambda: not any(thread.is_alive() for thread in started_threads))
    block_until(lambda: len(node.service.hub) == 0)


def test_loop_raises_if_client_was_closed_and_reopened_during_read_ahead(client: Client) -> None:
    watch = client.watch("k", from_revision=client.put("k", "").revision + 1)
    with client:
        for _ in range(2):
            assert client.put("k", "").revision == next(watch).revision
    with client, watch, pytest.raises(RuntimeError, match="ended when its client was closed"):
        list(watch)


def test_close_in_another_thread_ends_loop(client: Client) -> None:
    last = client.batch([Put("k", "1"), Put("k", "2")]).revision
    with ThreadPoolExecutor() as pool, client.watch("k", from_revision=last - 1) as watch:
        reading = pool.submit(list, watch)
        block_until(lambda: watch.revision == last and watch._buffer._notifier._listeners)
    assert len(reading.result()) == 2


@contextmanager
def ctrl_c_at(position: int) -> Iterator[None]:
    """Raise ``KeyboardInterrupt`` at one of the calls in ``client/sync``, where Python checks for signals."""
    positions = count()
    directory = Path(buffers.__file__).parent

    def interrupt(frame: FrameType, event: str, _: object) -> None:
        is_check = event in ("call", "c_return") and Path(frame.f_code.co_filename).parent == directory
        if is_check and next(positions) == position:
            raise KeyboardInterrupt

    sys.setprofile(interrupt)
    try:
        yield
    finally:
        sys.setprofile(None)


def iterate(watch: Watch, style: str) -> Iterator[tuple[Event, ...]]:
    match style:
        case "for":
            return zip(watch)
        case "next":
            return zip(iter(watch.__next__, None))
        case "poll":
            return zip(iter(lambda: watch.poll(DEADLINE_S), None))
        case _:
            return iter(watch.together())


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("style", ["for", "next", "poll", "together"])
def test_ctrl_c_at_any_call_loses_no_event(client: Client, style: str) -> None:
    first = client.put("a", "").revision
    client.txn().then(Put("b", ""), Put("c", "")).commit()
    client.put("d", "")
    # If an event is lost, the test receives this one instead of hanging.
    client.put("end", "")
    keys: list[str] = []

    def read_four_events(batches: Iterator[tuple[Event, ...]]) -> None:
        while len(keys) < 4:
            keys.extend(event.key for event in next(batches))

    for position in count():
        keys.clear()
        with client.watch(prefix="", from_revision=first) as watch:
            batches = iterate(watch, style)
            with suppress(KeyboardInterrupt), ctrl_c_at(position):
                read_four_events(batches)
                break
            assert watch.revision == first + [-1, 0, 0, 1][len(keys)]
            read_four_events(iterate(watch, style))
            assert keys == list("abcd")
    assert position > 20
    # Any warnings about coroutines that were interrupted before they started belong to this test.
    gc.collect()
