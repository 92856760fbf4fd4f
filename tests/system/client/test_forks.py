"""Clients in other processes: before and after a fork, without asyncio, and under gevent."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from textwrap import dedent

import pytest

from tests.support.api.node import RestNode
from tests.support.loop_thread import LoopThread
from tests.support.waiting import DEADLINE_S

BEGINNING = """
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
    os.close(writer)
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


def run(url: str, program: str, beginning: str = BEGINNING) -> None:
    """It must end by itself, with nothing to say."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", beginning + dedent(program), url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", ""), done.stderr


def test_live_settings_follow_their_keys_in_a_child_that_inherits_a_held_lock(url: str) -> None:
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


def test_a_client_works_in_the_child_and_the_parent_notices_nothing(url: str) -> None:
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


def test_the_child_has_none_of_the_parents_connections(url: str) -> None:
    """Else they would stay open after the parent has closed them."""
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


def test_one_that_was_not_used_yet_has_no_thread_to_lose(url: str) -> None:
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
def test_other_threads_may_be_in_the_middle_of_calls(url: str) -> None:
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


def test_what_the_parent_has_begun_is_the_parents(url: str) -> None:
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


def test_a_view_starts_again_in_the_child(url: str) -> None:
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


def test_an_async_client_goes_on_with_the_next_loop(url: str) -> None:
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


def test_who_waits_in_another_thread_is_told_that_the_client_was_closed(url: str) -> None:
    run(
        url,
        """
        from concurrent.futures import ThreadPoolExecutor

        client = raftkv.Client(URL, timeout=600)
        watch = client.watch("k")
        assert watch.poll(0.01) is None
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(next, watch)
            while watch._fetch_task is None:
                pass
            client.close()
            assert str(waiting.exception()) == "this client was closed in the meantime"
        """,
    )


def test_a_client_that_nobody_has_any_more_ends_its_thread(url: str) -> None:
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


def test_a_client_needs_neither_asyncio_nor_aiohttp(url: str) -> None:
    program = """
        import sys, raftkv
        client = raftkv.Client(sys.argv[1], timeout=600)
        with client, client.lock("l", ttl=600), client.view("v/") as view:
            view.wait_for(client.put("v/k", "1").revision)
        assert not {"asyncio", "aiohttp"} & set(sys.modules)
        """
    run(url, program, beginning="")


def test_a_running_callback_finishes_before_python_shuts_down(url: str) -> None:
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


def test_under_gevent_background_work_ends_before_python_does(url: str) -> None:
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


def test_under_gevent_a_lease_is_renewed_while_the_program_computes(url: str) -> None:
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
def test_under_gevent_sigterm_lets_the_current_job_finish(url: str, handler: str, start: str) -> None:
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


def test_a_timeout_of_gevent_fails_the_job_and_not_its_worker(url: str) -> None:
    """It is no ``Exception``."""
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


def test_gevent_may_patch_a_program_whose_view_has_started(url: str) -> None:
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


def test_once_a_thread_has_started_an_event_loop_of_gevent_needs_no_import(url: str) -> None:
    """After a late patch, all threads create their event loops at once."""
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


def test_a_fork_waits_for_a_callback(url: str) -> None:
    """Otherwise the child inherits the locks that it holds, such as that of sys.stderr while it logs."""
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


def test_a_fork_waits_neither_for_idle_threads_nor_for_ever(url: str) -> None:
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
def test_under_gevent_a_thread_gets_a_lock_while_the_program_computes(url: str, owner: str) -> None:
    """With a lock of gevent, it would wait until the greenlet that has released it yields."""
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


def test_under_gevent_a_child_inherits_no_lock_that_a_callback_waits_for(url: str) -> None:
    """Such as the lock of ``logging``, when gunicorn --preload forks its first worker."""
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


def test_a_socket_stays_open_while_a_thread_waits_for_it(url: str) -> None:
    """Otherwise gevent's event loop aborts the process."""
    run(
        url,
        """
        from raftkv.client.http import urllib3_transport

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


def test_a_child_does_not_use_the_spare_lease_of_its_parent(url: str) -> None:
    run(
        url,
        """
        from raftkv.client.recipes import spare_leases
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
def test_the_error_of_a_signal_handler_ends_a_wait(url: str, error: str) -> None:
    run(
        url,
        f"""
        import signal
        from raftkv.client.http import urllib3_transport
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
def test_a_failover_needs_few_threads_and_files_and_closing_frees_them(url: str, patches: bool) -> None:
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
def test_hundreds_of_leases_are_renewed_by_a_few_threads(url: str, patches: bool) -> None:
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


def test_a_child_does_not_wait_for_the_calls_of_its_parent(url: str) -> None:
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
def test_threads_take_turns_and_a_listener_may_call_meanwhile(url: str, patch: str) -> None:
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
        patch + BEGINNING,
    )


def test_a_child_of_a_job_has_no_handler_that_a_call_of_c_code_could_delay(url: str) -> None:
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
