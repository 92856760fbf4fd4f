"""Tests for client behavior that needs a separate process: forks, signals, interpreter exit and gevent."""

import subprocess
import sys
from collections.abc import Iterator
from textwrap import dedent

import pytest

from tests.support.api.node import RestNode
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S

PREAMBLE = """
import asyncio, gc, os, socket, sys, threading, weakref
import raftkv

URL = sys.argv[1]

def in_child(work):
    '''What it returns or raises there. The child ends as programs do, so that all in it is freed.'''
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        try:
            said = str(work())
        except Exception as error:
            said = f"{type(error).__name__}: {error}"
        gc.collect()
        os.write(writer, said.encode())
        sys.exit(0)
    open(writer).close()  # gevent's os.close would leave this to its event loop
    with open(reader) as file:
        said = file.read()
    assert os.waitpid(child, 0)[1] == 0, said
    return said
"""


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    thread = LoopThread()
    node = RestNode(thread)
    url = f"http://127.0.0.1:{node.port}"
    others = dict.fromkeys(("peer_address", "cluster_id", "leader", "leader_url", "term"))
    node.service.status_report = {"node": "n1", "url": url, "commit_index": 0, "voters": ["n1"], **others}
    yield url
    node.close()
    thread.close()


def run(url: str, program: str, beginning: str = PREAMBLE) -> None:
    """Run the program, and assert that it succeeds without output."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", beginning + dedent(program), url]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (0, "", ""), result.stderr


def test_live_settings_update_in_child_forked_during_validation(url: str) -> None:
    run(
        url,
        """
        import pydantic
        from raftkv.settings import LiveSettings

        parent, validating, forked = os.getpid(), threading.Event(), threading.Event()

        class Shop(pydantic.BaseModel):
            size: int = 0

            def model_post_init(self, context):
                if self.size == 1 and os.getpid() == parent:
                    validating.set()
                    forked.wait()

        client = raftkv.Client(URL, timeout=600)
        settings = LiveSettings(Shop, client, "live/")
        assert settings.current.size == 0
        client.put("live/size", "1")
        validating.wait()

        def work():
            settings.view.wait_for(client.put("live/size", "2").revision)
            return settings.current.size

        assert in_child(work) == "2"
        forked.set()
        settings.view.wait_for(client.get("live/size").mod_revision)
        assert settings.current.size == 2
        """,
    )


def test_child_uses_inherited_client_without_disturbing_parent_watch(url: str) -> None:
    run(
        url,
        """
        client = raftkv.Client(URL, timeout=600)
        client.put("k", "1")
        watch = client.watch("k")
        assert watch.poll(0.01) is None

        def work():
            client.put("k", "2")
            return client.get("k").text, in_child(lambda: client.get("k").text)

        for _ in range(3):
            assert in_child(work) == "('2', '2')"
            assert next(watch).item.text == "2"
        client.put("k", "3")
        assert next(watch).item.text == "3"
        """,
    )


def test_child_closes_inherited_connections(url: str) -> None:
    """Otherwise they would stay open after the parent has closed them."""
    run(
        url,
        """
        def connections():
            found = []
            for file in range(3, 64):
                try:
                    with socket.socket(fileno=os.dup(file)) as copy:
                        found += [copy.getsockname()] if copy.family == socket.AF_INET else []
                except OSError:
                    pass
            return found

        client = raftkv.Client(URL, timeout=600)
        client.get("k")
        watch = client.watch("k")
        assert watch.poll(0.01) is None
        assert connections()
        assert in_child(connections) == "[]"
        """,
    )


def test_unused_client_has_no_thread_and_child_can_acquire_lock_created_before_fork(url: str) -> None:
    run(
        url,
        """
        client = raftkv.Client(URL, timeout=600)
        lock = client.lock("made before", ttl=600)
        assert threading.active_count() == 1

        def work():
            with lock:
                return client.lock_info("made before").holder.fencing_token == lock.fencing_token

        assert in_child(work) == "True"
        client.close()
        assert in_child(lambda: client.get("k")) == "RuntimeError: this client is closed"
        """,
    )


@pytest.mark.deep
def test_child_can_read_when_forked_during_calls_of_other_threads(url: str) -> None:
    run(
        url,
        """
        client, stop = raftkv.Client(URL, timeout=600), threading.Event()

        def ask():
            while not stop.is_set():
                client.get("k")

        threads = [threading.Thread(target=ask) for _ in range(4)]
        for thread in threads:
            thread.start()
        for number in range(10):
            client.put("n", str(number))
            assert in_child(lambda: client.get("n").text) == str(number)
        stop.set()
        for thread in threads:
            thread.join()
        """,
    )


def test_active_lock_lease_and_watch_fail_in_child_and_stay_valid_in_parent(url: str) -> None:
    run(
        url,
        """
        client = raftkv.Client(URL, timeout=600)
        lock = client.lock("l", ttl=600)
        lock.acquire()
        lease = client.kept_lease(600).__enter__()
        watch = client.watch(prefix="")
        watch.poll(0.01)
        registration = client.register("s", "here:1", ttl=600).__enter__()

        def leave():
            with watch, registration:
                pass

        assert in_child(lambda: (lock.lost, lease.lost, registration.listed)) == "(True, True, False)"
        for work, kind in [
            (lock.check, "LockLost"),
            (lock.acquire, "LockLost"),
            (lock.release, "LockLost"),
            (lambda: lock.fencing_token, "LockLost"),
            (lambda: lock.__exit__(None, None, None), "LockLost"),
            (lease.check, "LeaseLost"),
            (lambda: next(watch), "RuntimeError"),
        ]:
            said = in_child(work)
            assert said.startswith(f"{kind}: this "), said
            assert f"belongs to process {os.getpid()}, the parent of this one" in said, said
        assert in_child(lambda: lock.__exit__(None, ZeroDivisionError(), None)) == "None"
        assert in_child(watch.close) == "None"

        def forget():
            face = weakref.ref(lock)
            for name in ("lock", "lease", "watch", "registration", "client"):
                del globals()[name]
            gc.collect()
            return face() is None

        assert in_child(forget) == "True"
        said = in_child(lambda: client.lock("l", wait=0).acquire())
        assert said.startswith("LockHeld: the lock 'l' is held by '"), said
        assert f"'process {os.getpid()} on " in said, said
        lock.check()
        lease.check()
        assert registration.listed
        client.put("k", "v")
        assert next(watch).key == "k"
        assert client.lock_info("l").holder.fencing_token == lock.fencing_token
        lock.release()
        """,
    )


def test_view_restarts_in_child_and_keeps_stale_items_during_outage(url: str) -> None:
    run(
        url,
        """
        import logging, queue
        client = raftkv.Client(URL, timeout=600)
        used, unused, seen = client.view("fork/"), client.view("fork/"), queue.SimpleQueue()
        client.view("fork/").on_change(lambda items: seen.put((os.getpid(), len(items))))
        assert len(used) == 0

        def work():
            client.put("fork/a", "1")
            assert len(used) == len(unused) == 1
            used.wait_for(client.put("fork/b", "2").revision)
            while seen.get() != (os.getpid(), 2):
                pass
            used.close()
            return sorted(used)

        assert in_child(work) == "['fork/a', 'fork/b']"
        used.wait_for(client.put("fork/c", "3").revision)

        def during_an_outage():
            async def fail(**_):
                raise raftkv.NoQuorum("down")

            logging.disable(logging.WARNING)
            client._inner.page = fail
            return len(used), used.is_current

        assert in_child(during_an_outage) == "(3, False)"
        """,
    )


def test_async_client_allows_successive_event_loops_but_not_concurrent_loops(url: str) -> None:
    run(
        url,
        """
        client = raftkv.AsyncClient(URL, timeout=600)

        async def put(value):
            await client.put("k", value)
            return (await client.get("k")).text

        assert asyncio.run(put("1")) == "1"
        assert asyncio.run(put("2")) == "2"

        async def put_and_close(value):
            async with client:
                return await put(value)

        assert in_child(lambda: asyncio.run(put_and_close("3"))) == "3"
        assert asyncio.run(put("4")) == "4"

        async def twice():
            await client.get("k")
            return await asyncio.to_thread(asyncio.run, put("5"))

        try:
            asyncio.run(twice())
        except RuntimeError as error:
            assert "in use on another event loop" in str(error)
        else:
            raise AssertionError
        asyncio.run(client.close())
        """,
    )


@pytest.mark.parametrize(
    "patch", ["", "from gevent import monkey; monkey.patch_all()"], ids=["plain", "gevent"]
)
def test_fork_during_read_ahead_leaves_buffered_events_to_parent(url: str, patch: str) -> None:
    program = """
        import itertools, time

        client, key = raftkv.Client(URL, timeout=600), f"ahead/{os.getpid()}"
        last = client.batch([raftkv.Put(key, "") for _ in range(10)]).revision
        watch = client.watch(key, from_revision=last - 9)
        next(watch), next(watch)
        while len(watch._buffer._items) < 8:
            time.sleep(0)

        def drop():
            global watch
            del watch

        for read in (lambda: next(watch), lambda: next(iter(watch)), lambda: next(watch.together())):
            assert in_child(read).startswith("RuntimeError: this Watch belongs to process")
        assert in_child(lambda: watch.together().close()) == in_child(drop) == "None"
        for _ in range(6):
            written = client.batch([raftkv.Put(key, "") for _ in range(100)]).revision
        revisions = [event.revision for event in itertools.islice(watch, 608)]
        assert revisions == list(range(last - 7, written + 1))
        """
    run(url, program, beginning=patch + PREAMBLE)


def test_watch_under_gevent_survives_timeouts_and_frees_its_thread_when_abandoned(url: str) -> None:
    program = """
        from gevent import monkey; monkey.patch_all()
        import gevent, sys, raftkv

        with raftkv.Client(sys.argv[1], timeout=600, learn=False, websocket=False) as client:
            watch = client.watch("green")
            watch.start()
            for _ in range(3):
                with gevent.Timeout(0.01, False):
                    next(watch)
                    raise AssertionError
                writer = gevent.spawn(client.put, "green", "")
                assert next(watch).revision == writer.get().revision
            assert client._runner.runtime._tasks
            del watch
            while client._runner.runtime._tasks:
                gevent.sleep(0.01)
        """
    run(url, program, beginning="")


def test_thread_waiting_on_watch_gets_error_when_client_is_closed(url: str) -> None:
    run(
        url,
        """
        from concurrent.futures import ThreadPoolExecutor

        client = raftkv.Client(URL, timeout=600)
        watch = client.watch("k")
        assert watch.poll(0.01) is None
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(next, watch)
            while not client._runner.runtime._call_waiters:
                pass
            client.close()
            assert str(waiting.exception()) == "this client was closed in the meantime"
        """,
    )


def test_garbage_collected_client_leaves_no_threads(url: str) -> None:
    run(
        url,
        """
        import gc
        for _ in range(20):
            raftkv.Client(URL, timeout=600).get("k")
        gc.collect()
        for thread in threading.enumerate():
            if thread is not threading.main_thread():
                thread.join()
                assert not thread.is_alive()
        held = raftkv.Client(URL, timeout=600).lock("kept", ttl=600)  # a lock needs its client's thread
        gc.collect()
        with held:
            held.check()
        raftkv.Client(URL, timeout=600).lock("not released").acquire()  # and the program ends
        """,
    )


def test_blocking_client_imports_neither_asyncio_nor_aiohttp(url: str) -> None:
    program = """
        import sys, raftkv
        client = raftkv.Client(sys.argv[1], timeout=600)
        with client, client.lock("l", ttl=600), client.view("v/") as view:
            view.wait_for(client.put("v/k", "1").revision)
        assert not {"asyncio", "aiohttp"} & set(sys.modules)
        """
    run(url, program, beginning="")


def test_running_view_callback_finishes_before_interpreter_exit(url: str) -> None:
    program = """
        import atexit, sys, threading

        @atexit.register
        def last():
            assert calls == ["began", "finished"], calls
            view.wait_for(client.put("ending/k", "the view still works").revision)
            assert calls == ["began", "finished"], calls

        import raftkv
        from raftkv.client.runtime import native_threads, threads

        threads._EXIT_GRACE_S = native_threads._EXIT_TIMEOUT_S = 600
        client = raftkv.Client(sys.argv[1], timeout=600)
        view = client.view("ending/")
        calls, began, ending = [], threading.Event(), threading.Event()
        raftkv.client.sync.view.join_tasks_briefly = lambda tasks: (
            ending.set(), threads.join_tasks_briefly(tasks)
        )

        @view.on_change
        def outlast_the_program(items):
            calls.append("began")
            began.set()
            ending.wait()
            view.wait_for(client.put("ending/k", "a reason for another call").revision)
            calls.append("finished")

        began.wait()
        """
    run(url, program, beginning="")


def test_view_stops_at_exit_under_gevent_and_client_stays_usable(url: str) -> None:
    program = """
        from gevent import monkey; monkey.patch_all()
        import atexit, sys

        @atexit.register
        def last():
            assert not view.is_current
            client.put("k", "the client still works")

        import raftkv
        from raftkv.client.runtime import native_threads, threads

        threads._EXIT_GRACE_S = native_threads._EXIT_TIMEOUT_S = 600
        client = raftkv.Client(sys.argv[1], timeout=600)
        view = client.view("")
        assert view.is_current
        """
    run(url, program, beginning="")


def test_lease_is_renewed_under_gevent_while_greenlet_is_cpu_bound(url: str) -> None:
    program = """
        from gevent import monkey; monkey.patch_all()
        import sys, raftkv
        from raftkv.client.calls import leases

        leases._RENEWALS_PER_TTL = 6000  # every 0.1 s
        with raftkv.Client(sys.argv[1], timeout=600) as one, raftkv.Client(sys.argv[1], timeout=600) as two:
            with one.kept_lease(600) as lease:
                granted_until = lease.valid_until
                while lease.valid_until == granted_until:
                    pass  # no other greenlet can run
                assert two.lease(lease.id).lease == lease.id
        """
    run(url, program, beginning="")


@pytest.mark.parametrize(
    ("handler", "start"),
    [
        pytest.param("signal.SIG_DFL", "work()", id="default-main"),
        pytest.param("lambda *_: client.stop()", "work()", id="stop-main"),
        pytest.param("lambda *_: client.stop()", "gevent.spawn(work).get()", id="stop-greenlet"),
    ],
)
def test_sigterm_lets_current_job_finish_under_gevent(url: str, handler: str, start: str) -> None:
    """While all greenlets wait, a handler runs in gevent's event loop, which must not block."""
    program = f"""
        from gevent import monkey; monkey.patch_all()
        import gevent, os, signal, sys, raftkv

        client, name, done = raftkv.Client(sys.argv[1], timeout=600), str(os.getpid()), []
        signal.signal(signal.SIGTERM, {handler})

        def send(job):
            gevent.get_hub().loop.run_callback(lambda: signal.raise_signal(signal.SIGTERM))
            while not client.stopping:
                gevent.sleep(0.01)
            done.append(job.text)

        def work():
            client.queue(name, ttl=600).work(send, grace=None)

        client.queue(name).put_many(["first", "second"])
        {start}
        with raftkv.Client(sys.argv[1], timeout=600) as other:
            stats = other.queue(name).stats()
        assert (done, stats.waiting, stats.running) == (["first"], 1, 0)
        """
    run(url, program, beginning="")


def test_gevent_timeout_fails_job_but_not_worker(url: str) -> None:
    """``gevent.Timeout`` isn't a subclass of ``Exception``."""
    program = """
        from gevent import monkey; monkey.patch_all()
        import gevent, logging, sys, raftkv

        def send(job):
            if job.text == "last":
                return client.stop()
            with gevent.Timeout(0.01):
                gevent.sleep(600)

        logging.disable()
        with raftkv.Client(sys.argv[1], timeout=600) as client:
            mail = client.queue("slow", ttl=600, max_attempts=1)
            mail.put_many(["slow", "last"])
            mail.work(send)
            [dead] = mail.dead_letters()
            assert dead.text == "slow" and "Timeout" in dead.error
        """
    run(url, program, beginning="")


def test_view_started_before_gevent_monkey_patching_keeps_updating(url: str) -> None:
    """As gunicorn does with --preload: it imports gevent, then the program, and patches each worker later."""
    program = """
        from gevent import monkey
        import queue, sys, raftkv

        states = queue.SimpleQueue()
        client = raftkv.Client(sys.argv[1], timeout=600)
        client.view("late/").on_change(states.put)
        assert states.get() == {}
        monkey.patch_all(ssl=False)
        client.put("late/k", "1")
        assert list(states.get()) == ["late/k"]
        client.close()
        """
    run(url, program, beginning="")


def test_gevent_hub_needs_no_import_after_first_thread_start(url: str) -> None:
    """After a late patch, all threads create their event loops concurrently."""
    program = """
        from gevent import monkey
        import gevent
        from unittest.mock import patch
        from raftkv.client.runtime.native_threads import start_thread

        start_thread(lambda: None)
        with patch("importlib.import_module", side_effect=AssertionError):
            gevent.get_hub()
        """
    run(url, program, beginning="")


def test_fork_waits_for_running_view_callback(url: str) -> None:
    """Otherwise the child inherits locks that the callback holds, such as the sys.stderr lock."""
    run(
        url,
        """
        from raftkv.client import fork_gate

        fork_gate._MAX_FORK_DELAY_S = 600
        client = raftkv.Client(URL, timeout=600)
        lock, has_lock, is_forking = threading.Lock(), threading.Event(), threading.Event()
        os.register_at_fork(before=is_forking.set)
        parent = os.getpid()

        @client.view("busy/").on_change
        def callback(items):
            if os.getpid() == parent:
                with lock:
                    has_lock.set()
                    is_forking.wait()
                    threading.Event().wait(0.05)

        has_lock.wait()
        assert in_child(lock.locked) == "False"
        """,
    )


def test_fork_ignores_idle_threads_and_limits_wait_for_hung_callback(url: str) -> None:
    run(
        url,
        """
        from raftkv.client import fork_gate

        client, has_begun = raftkv.Client(URL, timeout=600), threading.Event()
        view = client.view("idle/")
        limit_s, fork_gate._MAX_FORK_DELAY_S = fork_gate._MAX_FORK_DELAY_S, 3600
        with client.kept_lease(600):
            view.on_change(lambda _: (has_begun.set(), client.poll("idle/k", since=view.revision, wait=600)))
            has_begun.wait()
            os.fork() or os._exit(0)
        fork_gate._MAX_FORK_DELAY_S = limit_s
        has_begun.clear()
        view.on_change(lambda items: (has_begun.set(), threading.Event().wait()))
        has_begun.wait()
        os.fork() or os._exit(0)
        """,
    )


@pytest.mark.parametrize("owner", ["view._inner_without_fork_check", "IdempotencyKeyGenerator()"])
def test_thread_acquires_internal_lock_while_greenlet_is_cpu_bound(url: str, owner: str) -> None:
    """With a gevent lock, the thread would wait until the releasing greenlet yields."""
    program = f"""
        from gevent import monkey; monkey.patch_all()
        import sys, raftkv
        from raftkv.client.http.idempotency import IdempotencyKeyGenerator

        view, steps = raftkv.Client(sys.argv[1], timeout=600).view("contended/"), []
        lock = {owner}._lock

        def until(step):
            while step not in steps:
                pass

        @view.on_change
        def take(items):
            steps.append("begun")
            until("held")
            with lock:
                steps.append("taken")

        until("begun")
        with lock:
            steps.append("held")
            monkey.get_original("time", "sleep")(0.1)  # the thread begins to wait
        until("taken")
        """
    run(url, program, beginning="")


def test_thread_lock_awaited_by_view_callback_is_unlocked_in_child_under_gevent(url: str) -> None:
    """An example is the ``logging`` lock when gunicorn --preload forks its first worker."""
    program = """
        from gevent import monkey; monkey.patch_all()
        import os, sys, threading, time, raftkv

        parent, lock, begun = os.getpid(), threading.Lock(), []

        def callback(items):
            if os.getpid() == parent:
                begun.append(items)
                with lock:
                    pass

        time.sleep(0)  # creates the event loop of this thread
        with lock:
            raftkv.Client(sys.argv[1], timeout=600).view("waiting/").on_change(callback)
            while not begun:
                pass
            monkey.get_original("time", "sleep")(0.1)  # the callback begins to wait
        if not (child := os.fork()):
            time.sleep(0.1)  # gevent does what was pending
            os._exit(lock.locked())
        assert os.waitpid(child, 0)[1] == 0
        """
    run(url, program, beginning="")


def test_socket_close_is_deferred_while_thread_waits_to_read(url: str) -> None:
    """Otherwise gevent's event loop aborts the process."""
    run(
        url,
        """
        from raftkv.client.http.transports import urllib3_transport

        client, sockets = raftkv.Client(URL, timeout=600), []
        view = client.view("closed/")
        view.wait_for(client.put("closed/k", "1").revision)
        is_waiting, is_closed = threading.Event(), threading.Event()

        def wait_for_read(awaited, timeout):
            sockets.append(awaited)
            is_waiting.set()
            is_closed.wait()

        urllib3_transport.wait_for_read = wait_for_read
        is_waiting.wait()
        client.close()
        assert sockets[0].fileno() >= 0
        is_closed.set()
        while sockets[0].fileno() >= 0:
            pass
        """,
    )


def test_child_does_not_reuse_lock_lease_cached_by_parent(url: str) -> None:
    run(
        url,
        """
        from raftkv.client.locks import spare_leases
        spare_leases.REUSE_WINDOW_S = 3600
        spare_leases.CLONE_SUSPECTED_AFTER_S = 3600
        spare_leases.MAX_SPARE_TTL_S = 3600
        client = raftkv.Client(URL, timeout=600)

        def lease():
            with client.lock("spare", ttl=3600) as lock:
                return str(lock.lease)

        lease(), lease()
        assert in_child(lease) != lease()
        """,
    )


@pytest.mark.parametrize("error", ["TimeoutError", "InterruptedError", "ValueError"])
def test_signal_handler_exception_interrupts_lock_wait(url: str, error: str) -> None:
    run(
        url,
        f"""
        import signal
        from raftkv.client.http.transports import urllib3_transport
        client, other = raftkv.Client(URL, timeout=600, websocket=False), raftkv.Client(URL, timeout=600)
        error = {error}("from the handler")
        main, wait = threading.current_thread(), urllib3_transport.wait_for_read

        def handle(*_):
            raise error

        def wait_and_signal(*arguments):
            if threading.current_thread() is main and waiter._inner._kept_lease._lease_id:
                urllib3_transport.wait_for_read = wait
                signal.raise_signal(signal.SIGALRM)
            return wait(*arguments)

        signal.signal(signal.SIGALRM, handle)
        with other.lock("{error}", ttl=600):
            waiter = client.lock("{error}", ttl=600)
            urllib3_transport.wait_for_read = wait_and_signal
            try:
                waiter.acquire()
            except Exception as raised:
                assert raised is error, repr(raised)
        """,
    )


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("patches", [False, True], ids=["threads", "gevent"])
def test_failover_runs_fewer_concurrent_tasks_than_calls_and_close_frees_threads_and_files(
    url: str, patches: bool
) -> None:
    program = f"""
        if {patches}:
            from gevent import monkey; monkey.patch_all()
        import os, socket, sys, threading, time, raftkv
        from raftkv.client.http import attempts, limits
        from raftkv.client.runtime import threads

        attempts._INITIAL_HEDGE_DELAY_S = 0.5
        limits.MAX_HEDGED_CALLS = 2
        limits.MAX_REQUESTS_PER_ENDPOINT["ordinary"] = 4
        CALLS, start, tasks, done = 60, threads.ThreadRuntime.ensure_task_started, [], []

        def count_tasks(runtime, task):
            start(runtime, task)
            tasks.append(len(runtime._tasks))

        def used():
            return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))

        def read():
            done.append(client.page(prefix="none"))

        threads.ThreadRuntime.ensure_task_started = count_tasks
        hanging = socket.create_server(("127.0.0.1", 0))
        port = hanging.getsockname()[1]
        time.sleep(0.001)
        before = used()
        with raftkv.Client([f"http://127.0.0.1:{{port}}", sys.argv[1]], timeout=600, learn=False) as client:
            callers = [threading.Thread(target=read) for _ in range(CALLS)]
            for each in callers:
                each.start()
            for each in callers:
                each.join()
        assert len(done) == CALLS and 0 < max(tasks) < CALLS, tasks
        while used() != before:
            time.sleep(0.01)
        """
    run(url, program, beginning="")


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("patches", [False, True], ids=["threads", "gevent"])
def test_renewing_200_leases_uses_fewer_than_100_threads(url: str, patches: bool) -> None:
    program = f"""
        if {patches}:
            from gevent import monkey; monkey.patch_all()
        import os, sys, time, raftkv
        from raftkv.client.calls import leases as calls

        # Renewals are due each second, but no lease is lost on a busy machine.
        calls._RENEWALS_PER_TTL = 600
        with raftkv.Client(sys.argv[1], timeout=600, learn=False) as client:
            leases = [client.kept_lease(600) for _ in range(200)]
            for lease in leases:
                lease.start()
            granted, threads = [lease.valid_until for lease in leases], 0
            while any(lease.valid_until < until + 0.5 for lease, until in zip(leases, granted)):
                threads = max(threads, len(os.listdir("/proc/self/task")))
                time.sleep(0.01)
            assert 0 < threads < 100, threads
        """
    run(url, program, beginning="")


def test_threads_share_hedge_budget_and_child_gets_its_own(url: str) -> None:
    run(
        url,
        """
        from concurrent.futures import ThreadPoolExecutor
        from queue import SimpleQueue
        from raftkv.client.http import attempts, hedge_budget, retries

        def plan_attempt(request, endpoint, *arguments, **options):
            attempt = attempts.plan_attempt(request, endpoint, *arguments, **options)
            attempt.overdue_at_s = attempt.started_at_s + (600 if endpoint == URL else 0)
            return attempt

        retries.plan_attempt = plan_attempt
        hanging = socket.create_server(("127.0.0.1", 0))
        endpoints = [f"http://127.0.0.1:{hanging.getsockname()[1]}", URL]
        client = raftkv.Client(endpoints, timeout=600, learn=False)
        budget = client._executor.sender.hedge_budget
        denials = SimpleQueue()

        def try_acquire(*arguments):
            is_allowed = hedge_budget.HedgeBudget.try_acquire(budget, *arguments)
            if not is_allowed:
                denials.put(arguments)
            return is_allowed

        def read_from_hung_node():
            client._executor.endpoints.current = endpoints[0]
            return client.get("absent")

        # The budget returns only when its clock advances.
        budget._clock = lambda: 0
        budget.is_responsive = lambda *_: False
        budget.release = lambda *_: None
        budget.try_acquire = try_acquire
        with ThreadPoolExecutor() as pool:
            for _ in range(hedge_budget.MAX_UNANSWERED_HEDGES):
                read_from_hung_node()
            waiting = pool.submit(read_from_hung_node)
            _, *denied = denials.get()
            budget._clock = lambda: 600
            assert waiting.result() is None
        while try_acquire(object(), *denied):
            pass
        assert in_child(lambda: try_acquire(object(), *denied)) == "True"
        """,
    )


def test_acknowledgement_in_child_does_not_wait_for_batches_of_parent(url: str) -> None:
    run(
        url,
        """
        from types import SimpleNamespace
        from raftkv.client.queues.ack_batcher import AckBatcher

        client = raftkv.Client(URL)
        runtime = client._executor.runtime
        sent = threading.Semaphore(0)

        async def send(path, document, timeout):
            if document["receipt"] == "parent":
                sent.release()
                await runtime.sleep(600)
            return {"job": document["receipt"]}

        async def ack_in_child():
            async with runtime.timeout(10):
                return (await batcher.ack({"receipt": "child"}, None))["job"]

        batcher = AckBatcher(SimpleNamespace(executor=client._executor, report_job_outcome=send))
        for _ in range(2):
            runtime.spawn(batcher.ack({"receipt": "parent"}, None))
            sent.acquire()
        assert in_child(lambda: runtime.run(ack_in_child())) == "child"
        """,
    )


def test_in_flight_call_of_parent_does_not_count_against_call_limit_in_child(url: str) -> None:
    run(
        url,
        """
        from raftkv.client.http import admission, executor

        admission.INITIAL_CALL_LIMIT = 1
        admitted, forked, send_with_retries = threading.Event(), threading.Event(), executor.send_with_retries

        def held(*arguments):
            executor.send_with_retries = send_with_retries
            admitted.set()
            forked.wait()
            return send_with_retries(*arguments)

        executor.send_with_retries = held
        client = raftkv.Client(URL, timeout=600, learn=False)
        thread = threading.Thread(target=client.get, args=["absent"])
        thread.start()
        admitted.wait()
        said = in_child(lambda: client.get("absent"))
        forked.set()
        thread.join()
        assert said == "None", said
        """,
    )


@pytest.mark.parametrize(
    "patch", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"]
)
def test_threads_and_state_listener_complete_calls_under_low_call_limit(url: str, patch: str) -> None:
    run(
        url,
        """
        from concurrent.futures import ThreadPoolExecutor
        from raftkv.client.http import admission

        admission.INITIAL_CALL_LIMIT = admission.MAX_HTTP_CALLS = 2
        with raftkv.Client(URL, timeout=600, learn=False) as client, ThreadPoolExecutor(20) as pool:
            heard = []
            client.on_state_change(lambda state: heard.append(client.get("absent")))
            assert list(pool.map(client.get, ["absent"] * 100)) == [None] * 100
            assert heard == [None]
        """,
        patch + PREAMBLE,
    )


def test_child_forked_by_job_has_default_sigterm_handler(url: str) -> None:
    """A Python handler would be delayed by a long call into C code."""
    run(
        url,
        """
        import multiprocessing, signal

        def work(job):
            with multiprocessing.get_context("fork").Pool(1) as pool:
                seen.extend([has_handler(), pool.apply(has_handler)])

        def has_handler():
            return signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL

        seen = []
        with raftkv.Client(URL, timeout=600, learn=False) as client:
            queue = client.queue("pool", ttl=3600)
            queue.put("")
            queue.work(work, max_jobs=1)
        assert seen == [True, False], seen
        """,
    )
