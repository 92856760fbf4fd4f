"""Tests for clients in process clones that skip Python's fork hooks: C forks and memory snapshots."""

import subprocess
import sys
from collections.abc import Iterator
from textwrap import dedent

import pytest

from tests.support.api.node import RestNode
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S

PREAMBLE = """
import os, warnings

# No module learns of a fork, as if a program in C had made it. Only the interpreter renews its own locks,
# because it may hang otherwise, which no library can prevent.
os.register_at_fork = lambda **hooks: None
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)

import asyncio, queue, selectors, socket, sys, threading, time, traceback
import raftkv

URL = sys.argv[1]

# Such a fork can't wait for other threads, so they must not be interrupted in the middle of their work.
sys.setswitchinterval(1000)

def start(work, keeps_id=False):
    '''Runs work in a copy of this process, without Python's fork hooks.'''
    process = os.getpid()
    if child := os.fork():
        return child
    if keeps_id:
        os.getpid = lambda: process
    try:
        work()
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(0)

def join(*children):
    for child in children:
        assert os.waitpid(child, 0)[1] == 0

def from_snapshot(work):
    join(start(work, keeps_id=True))

def connections():
    found = set()
    for file in range(3, 64):
        try:
            with socket.socket(fileno=os.dup(file)) as copy:
                found |= {copy.getsockname()} if copy.family == socket.AF_INET else set()
        except OSError:
            pass
    return found

def blocking(kind):
    '''Returns a function that makes a call of a new client, and waits for it.'''
    client, first = getattr(raftkv, kind)(URL, timeout=600, learn=False), os.getpid()

    # Unlike copies from a snapshot, forks would share the state of epoll.
    loop = asyncio.SelectorEventLoop(selectors.PollSelector())

    def call(name, *arguments):
        nonlocal loop, first
        if kind == "Client":
            return getattr(client, name)(*arguments)
        if first != os.getpid():
            loop, first = asyncio.new_event_loop(), os.getpid()
        return loop.run_until_complete(getattr(client, name)(*arguments))

    return call
"""

CLIENTS = pytest.mark.parametrize("kind", ["Client", "AsyncClient"])


@pytest.fixture
def url() -> Iterator[str]:
    thread = LoopThread()
    node = RestNode(thread)
    yield f"http://127.0.0.1:{node.port}"
    node.close()
    thread.close()


def run(url: str, program: str) -> None:
    """Run the program, and assert that it succeeds without output."""
    command = [sys.executable, "-c", f"{PREAMBLE}{dedent(program)}\nos._exit(0)", url]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (0, "", ""), result.stderr


@CLIENTS
def test_children_of_c_fork_use_new_connections_and_get_their_own_responses(url: str, kind: str) -> None:
    program = f"""
        call = blocking("{kind}")
        for _ in range(10):
            call("increment", "orders")
        inherited = connections()

        def work():
            name = str(os.getpid())
            call("put", name, name)
            assert not inherited & connections()
            for _ in range(10):
                call("increment", "orders")
                assert call("get", name).text == name

        join(*[start(work) for _ in range(3)])
        assert call("get", "orders").text == "40"
        assert inherited
        """
    run(url, program)


@pytest.mark.parametrize("first_use", ["len(read)", "client.get('other')", "raftkv.Client(URL)"])
def test_views_resume_on_first_use_after_c_fork(url: str, first_use: str) -> None:
    program = f"""
        client, seen = raftkv.Client(URL, timeout=600, learn=False), queue.SimpleQueue()
        read = client.view("config/")
        client.view("config/").on_change(lambda items: seen.put((os.getpid(), len(items))))
        assert (len(read), seen.get()) == (0, (os.getpid(), 0))

        def work():
            {first_use}
            assert seen.get() == (os.getpid(), 0)
            read.wait_for(client.put("config/colour", "blue").revision)
            assert read.is_current
            assert seen.get() == (os.getpid(), 1)

        join(start(work))
        assert seen.get() == (os.getpid(), 1)
        """
    run(url, program)


def test_views_resume_in_child_that_initially_could_not_start_threads(url: str) -> None:
    program = """
        from raftkv.client.runtime import threads

        client, seen = raftkv.Client(URL, timeout=600, learn=False), queue.SimpleQueue()
        views = [client.view("config/") for _ in range(2)]
        for view in views:
            view.on_change(seen.put)
            seen.get()

        def refuse(run):
            raise RuntimeError("can't start new thread")

        def work():
            start_thread, threads.start_thread = threads.start_thread, refuse
            revision = client.put("config/colour", "blue").revision
            threads.start_thread = start_thread
            assert [view.revision for view in views] == [revision] * 2

        join(start(work))
        """
    run(url, program)


def test_concurrent_first_use_after_c_fork_runs_fork_callback_once(url: str) -> None:
    program = """
        from raftkv.client import forks

        client, resets = raftkv.Client(URL, timeout=600, learn=False), []
        client.increment("orders")
        forks.register_fork_callback(lambda: (time.sleep(0.01), resets.append(None)))

        def count():
            client.increment("orders")
            assert len(resets) == 1

        def work():
            threads = [threading.Thread(target=count) for _ in range(4)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

        join(start(work))
        assert client.get("orders").text == "5"
        """
    run(url, program)


@CLIENTS
@pytest.mark.parametrize("earlier", [0, 2, 8])
def test_writes_from_memory_snapshot_clones_are_all_applied(url: str, kind: str, earlier: int) -> None:
    program = f"""
        call = blocking("{kind}")
        for _ in range({earlier}):
            call("increment", "orders")

        def work():
            assert call("increment", "orders").value == {earlier} + number + 1

        # The copies run in turn, because unlike real ones, they share a connection.
        for number in range(12):
            from_snapshot(work)
        from_snapshot(lambda: call("put", "greeting", "hello"))
        assert call("increment", "orders").value == {earlier} + 13
        """
    run(url, program)


# The wall clock of a restored copy has moved on, while its monotonic clock has stood still.
ADVANCE_WALL_CLOCK = "time.time = lambda real=time.time: real() + 10"


@pytest.mark.parametrize("clock", [ADVANCE_WALL_CLOCK, ""], ids=["later", "at once"])
@pytest.mark.parametrize("value", [None, "same"])
def test_memory_snapshot_clones_cannot_both_hold_lock(url: str, clock: str, value: str | None) -> None:
    program = f"""
        from raftkv.client.locks import spare_leases

        # By the monotonic clock, the spare lease stays recent on a busy machine, too.
        spare_leases.REUSE_WINDOW_S = 3600
        time.time = lambda now=time.time(): now
        client = raftkv.Client(URL, timeout=600, learn=False)
        lock = lambda: client.lock("report", ttl=60, wait=0, value={value!r})
        for _ in range(2):
            with lock():
                pass
        assert len(client.leases()) == {int(value is None)}, "it has a spare lease"
        {clock}

        def second():
            try:
                lock().acquire()
            except raftkv.LockHeld:
                return
            raise AssertionError("both copies hold the lock")

        from_snapshot(lock().acquire)
        from_snapshot(second)
        assert client.lock_info("report").holder is not None
        """
    run(url, program)


def test_memory_snapshot_clones_claim_jobs_with_distinct_leases(url: str) -> None:
    """The client is asynchronous because a fork, unlike a snapshot, doesn't copy the renewal thread."""
    program = f"""
        client = raftkv.AsyncClient(URL, timeout=600, learn=False)
        wait = asyncio.new_event_loop().run_until_complete
        jobs = client.queue("mail", ttl=600)
        wait(jobs.put_many(["first", "second", "third"]))
        wait(wait(jobs.get()).ack())
        {ADVANCE_WALL_CLOCK}
        for _ in range(2):
            from_snapshot(lambda: wait(jobs.get()))
        leases = [item.lease for item in wait(client.page(prefix="queues/")).items if "claim" in item.key]
        assert len(leases) == len(set(leases)) == 2
        """
    run(url, program)


def test_forked_children_sharing_service_registration_register_as_distinct_instances(url: str) -> None:
    program = """
        client = raftkv.Client(URL, timeout=600, learn=False)
        registration = client.register("web", "here:80", ttl=600)
        join(start(registration.__enter__), start(registration.__enter__))
        assert len(client.instances("web")) == 2
        """
    run(url, program)
