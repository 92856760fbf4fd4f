"""Tests for the lifecycle of long-running activities: shutdown, errors, outages and restarts.

They check the table in docs/guide/workers.md. Add every new activity to ACTIVITIES.
"""

import asyncio
import logging
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, PermissionDenied, Put, RaftkvError
from raftkv.client.recipes.lifecycle import DEFAULT_GRACE_S
from raftkv.client.retry_state import compute_backoff_s
from raftkv.client.runtime.release_timeout import RELEASE_TIMEOUT_S
from tests.support.api.node import RestNode
from tests.support.client.account import Account
from tests.support.client.memory_footprint import count_client_objects
from tests.support.cluster.members import add_member, start_new_node, until_voters
from tests.support.cluster.memory_process import processes_in_memory  # noqa: F401
from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
from tests.support.virtual_time import MemoryLoop
from tools.harness import cluster as harness

TTL_S = 3
EACH_SECOND = "* * * * * *"
Work = Callable[[], Awaitable[object]]


async def schedule(client: AsyncClient, work: Work, **options: Any) -> None:
    await client.schedule("part", EACH_SECOND, lambda _: work(), retry=True, ttl=TTL_S, **options)


async def leader(client: AsyncClient, work: Work, **options: Any) -> None:
    await client.run_as_leader("part", lambda leadership, stop: work(), ttl=TTL_S, **options)


async def worker(client: AsyncClient, work: Work, **options: Any) -> None:
    queue = client.queue("part", ttl=TTL_S, max_attempts=100, backoff=1)
    await put_job(client)
    await queue.work(lambda _: work(), **options)


async def queue_loop(client: AsyncClient, work: Work) -> None:
    await put_job(client)
    async for job in client.queue("part", ttl=TTL_S):
        async with job:
            await work()


async def put_job(client: AsyncClient) -> None:
    await client.queue("part").put("new", id="job")


async def callback(client: AsyncClient, work: Work, **options: Any) -> None:
    async with client.view("input") as view:
        view.on_change(lambda _: work(), **options)
        async for _ in view.changes():
            pass
    await client.close()


async def rounds(client: AsyncClient, work: Work) -> None:
    async with client.partitions("part", 2, ttl=TTL_S) as partitions:
        async for owned in partitions.rounds():
            if owned:
                await work()


async def view_loop(client: AsyncClient, work: Work) -> None:
    async with client.view("input") as view:
        async for _ in view.changes():
            await work()


async def watch_loop(client: AsyncClient, work: Work) -> None:
    async with client.watch("input", from_revision=1) as watch:
        async for _ in watch:
            await work()


async def put_input(client: AsyncClient) -> None:
    await client.put("input", "new")


@dataclass(frozen=True)
class ActivityType:
    """A type of activity. ``run`` calls ``work`` per work item until stopped; ``offer`` adds an item."""

    run: Callable[..., Awaitable[None]]
    offer: Callable[[AsyncClient], Awaitable[object]] = put_input
    calls_function: bool = True  # False if the work is the body of the user's loop
    has_grace: bool = True  # whether it accepts a ``grace`` argument
    is_main_loop: bool = True


ACTIVITIES = [
    ActivityType(schedule),
    ActivityType(leader),
    ActivityType(worker, put_job),
    ActivityType(queue_loop, put_job, calls_function=False, has_grace=False),
    ActivityType(callback, has_grace=False, is_main_loop=False),
    ActivityType(rounds, calls_function=False, has_grace=False),
    ActivityType(view_loop, calls_function=False, has_grace=False, is_main_loop=False),
    ActivityType(watch_loop, calls_function=False, has_grace=False, is_main_loop=False),
]


def for_activities(condition: Callable[[ActivityType], bool] = lambda _: True) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(
        "kind", list(filter(condition, ACTIVITIES)), ids=lambda kind: kind.run.__name__
    )


def now() -> float:
    return asyncio.get_running_loop().time()


@dataclass
class Process:
    """An activity that runs on its own client, with the outcomes of its function's calls."""

    client: AsyncClient
    behave: Work
    began: list[float] = field(default_factory=list)
    finished: int = 0
    cancelled: int = 0
    task: asyncio.Future[None] = field(init=False)

    async def work(self) -> None:
        self.began.append(now())
        try:
            await self.behave()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        self.finished += 1

    async def has_begun(self, count: int = 1) -> None:
        while len(self.began) < count:
            assert not self.task.done(), self.task.result()
            await asyncio.sleep(0.05)


@asynccontextmanager
async def running(
    kind: ActivityType,
    node: RestNode | harness.HarnessNode,
    behave: Work,
    client: AsyncClient | None = None,
    **options: Any,
) -> AsyncIterator[Process]:
    """Run an activity. Enter the block once its function has been called."""
    async with client or AsyncClient(node.url, learn=False, timeout=2) as activity_client:
        await kind.offer(activity_client)
        process = Process(activity_client, behave)
        process.task = asyncio.ensure_future(kind.run(activity_client, process.work, **options))
        await process.has_begun()
        yield process
    if not process.task.cancelled():
        await process.task


def work_for(duration_s: float) -> Work:
    return lambda: asyncio.sleep(duration_s)


async def has_no_leased_keys(client: AsyncClient) -> bool:
    return not any([(await client.lease(lease.lease)).keys for lease in await client.leases()])


# -- graceful shutdown ---------------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@for_activities()
@pytest.mark.parametrize("closes", [False, True], ids=["stop", "close"])
async def test_graceful_shutdown_finishes_current_work_and_leaves_no_leased_keys(
    kind: ActivityType, node: RestNode, client: AsyncClient, closes: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def behave() -> None:
        await asyncio.sleep(2)
        await process.client.put("result", "done")

    async with running(kind, node, behave) as process:
        await kind.offer(client)
        if closes:
            await process.client.close()
            assert process.finished == 1
        else:
            process.client.stop()
        await process.task
        assert (len(process.began), process.finished) == (1, 1)
        assert await has_no_leased_keys(client)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.mostly_slow
@for_activities()
async def test_client_stop_ends_idle_work_loop_immediately(
    kind: ActivityType, node: RestNode, client: AsyncClient
) -> None:
    async with running(kind, node, work_for(0)) as process:
        await asyncio.sleep(0.3)
        process.client.stop()
        await asyncio.wait_for(process.task, 0.2)
        assert await has_no_leased_keys(client)


@for_activities()
async def test_work_loop_started_after_client_stop_does_no_work(
    kind: ActivityType, client: AsyncClient
) -> None:
    await kind.offer(client)
    client.stop()
    process = Process(client, work_for(0))
    await kind.run(client, process.work)
    assert not process.began


async def test_restarting_worker_in_loop_after_stop_raises_runtime_error(client: AsyncClient) -> None:
    async def endless() -> None:
        for _ in range(1_000):
            await client.queue("part").work(lambda _: raises())

    client.stop()
    with pytest.raises(RuntimeError, match=r"while not client\.stopping"):
        await endless()


@contextmanager
def signal_handlers() -> Iterator[dict[int, Any]]:
    handlers: dict[int, Any] = {signal.SIGTERM: signal.SIG_DFL}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("signal.signal", handlers.__setitem__)
        patch.setattr("signal.getsignal", handlers.get)
        patch.setattr("raftkv.client.runtime.sigterm._raise_sigterm", lambda: None)
        patch.setattr("raftkv.client.runtime.event_loop.EventLoopRuntime.can_handle_signals", lambda _: True)
        yield handlers


@pytest.mark.mostly_slow
@for_activities(lambda kind: kind.is_main_loop)
async def test_sigterm_stops_main_loop_after_current_work(kind: ActivityType, node: RestNode) -> None:
    with signal_handlers() as handlers:
        async with running(kind, node, work_for(1)) as process:
            handlers[signal.SIGTERM]()
            await process.task
    assert process.finished == 1


@for_activities(lambda kind: not kind.is_main_loop)
async def test_views_and_watches_install_no_sigterm_handler(kind: ActivityType, node: RestNode) -> None:
    with signal_handlers() as handlers:
        async with running(kind, node, work_for(1)):
            assert handlers[signal.SIGTERM] is signal.SIG_DFL


@pytest.mark.mostly_slow
@for_activities(lambda kind: not kind.is_main_loop)
@pytest.mark.parametrize("begins_later", [False, True], ids=["running", "later"])
async def test_views_and_watches_continue_when_sigterm_stops_worker(
    kind: ActivityType, node: RestNode, begins_later: bool
) -> None:
    with signal_handlers() as handlers:
        async with running(ActivityType(worker), node, work_for(1)) as working:
            if begins_later:
                handlers[signal.SIGTERM]()
            async with running(kind, node, work_for(0), working.client) as waiting:
                if not begins_later:
                    handlers[signal.SIGTERM]()
                await working.task
                assert working.client.stopping
                calls = len(waiting.began)
                await kind.offer(working.client)
                await waiting.has_begun(calls + 1)


async def test_barrier_installs_no_sigterm_handler(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def party() -> None:
        async with client.barrier("b", 2) as barrier:
            await barrier.wait()

    monkeypatch.delattr("raftkv.client.recipes.lifecycle.stop_on_sigterm")
    await asyncio.gather(party(), party())


@pytest.mark.mostly_slow
@for_activities()
async def test_work_function_finishes_after_closing_its_own_client(
    kind: ActivityType, node: RestNode, client: AsyncClient
) -> None:
    async def behave() -> None:
        await asyncio.sleep(0.5)
        await process.client.close()
        await process.client.put("result", "done")

    async with running(kind, node, behave) as process:
        await asyncio.wait_for(process.task, 2)
    assert process.finished == 1
    assert await has_no_leased_keys(client)


@pytest.mark.mostly_slow
@for_activities(lambda kind: kind.has_grace)
@pytest.mark.parametrize("cancels", [False, True], ids=["grace", "cancel"])
async def test_cancelled_work_is_released_so_next_process_starts_promptly(
    kind: ActivityType, node: RestNode, client: AsyncClient, cancels: bool
) -> None:
    async with running(kind, node, work_for(100), grace=2) as process:
        stopped = now()
        if cancels:
            process.task.cancel()
        else:
            process.client.stop()
        await asyncio.wait([process.task])
        assert process.task.cancelled() == cancels
        assert (process.cancelled, round(now() - stopped)) == (1, 0 if cancels else 2)
        assert await has_no_leased_keys(client)
    stopped = now()
    async with running(kind, node, work_for(0)):
        assert now() - stopped < 1


# -- the user's function -------------------------------------------------------------------------------------


async def raises() -> None:
    raise ConnectionError("the feed is down")


async def awaits_a_cancelled_task() -> None:
    task = asyncio.create_task(asyncio.sleep(1))
    task.cancel()
    await task


async def has_a_failing_task_group() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(raises())


async def exits() -> None:
    raise SystemExit(1)


@pytest.mark.mostly_slow
@for_activities(lambda kind: kind.calls_function)
@pytest.mark.parametrize("behave", [raises, awaits_a_cancelled_task, has_a_failing_task_group, exits])
async def test_work_function_error_is_logged_and_work_loop_continues(
    kind: ActivityType,
    node: RestNode,
    behave: Work,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("threading.main_thread", object)
        async with running(kind, node, behave) as process:
            await process.has_begun(2)
    assert any(record.exc_info for record in caplog.records)


@pytest.mark.mostly_slow
@for_activities(lambda kind: kind.calls_function)
async def test_failing_work_function_is_retried_with_exponential_backoff(
    kind: ActivityType, node: RestNode
) -> None:
    async with running(kind, node, raises) as process:
        await process.has_begun(4)
    delays_s = [later - earlier for earlier, later in pairwise(process.began)]
    assert delays_s[0] > 0.5
    assert all(later > 1.4 * earlier for earlier, later in pairwise(delays_s))


def test_backoff_has_jitter_and_is_capped_at_60_seconds() -> None:
    delays_s = {compute_backoff_s(10_000) for _ in range(5)}
    assert len(delays_s) > 1
    assert all(45 <= delay_s <= 60 for delay_s in delays_s)


@pytest.mark.mostly_slow
@for_activities(lambda kind: kind.calls_function)
async def test_time_limit_cancels_work_function_and_work_loop_continues(
    kind: ActivityType, node: RestNode, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(kind, node, work_for(100), time_limit="2s") as process:
        await process.has_begun(2)
        assert process.cancelled == 1
        assert 2 < process.began[1] - process.began[0] < 5
    assert "the time limit of 2 s is exceeded" in caplog.text


# -- outages and restarts ------------------------------------------------------------------------------------


async def outage(loop: MemoryLoop, node: RestNode, duration_s: float) -> None:
    loop.sockets.partition_counts[str(node.port)] += 1
    await asyncio.sleep(duration_s)
    loop.sockets.heal_partition(str(node.port))


@pytest.mark.mostly_slow
@for_activities()
async def test_work_loop_resumes_after_outage_longer_than_lease_ttl(
    kind: ActivityType, loop: MemoryLoop, node: RestNode, client: AsyncClient
) -> None:
    async with running(kind, node, work_for(0)) as process:
        await outage(loop, node, 3 * TTL_S)
        calls = len(process.began)
        await kind.offer(client)
        await process.has_begun(calls + 1)


@pytest.mark.mostly_slow
@for_activities()
@pytest.mark.parametrize("work_s", [0, 1, 100], ids=["idle", "finishes", "hangs"])
async def test_stop_during_outage_ends_within_grace_plus_release_timeout(
    kind: ActivityType, loop: MemoryLoop, node: RestNode, monkeypatch: pytest.MonkeyPatch, work_s: float
) -> None:
    monkeypatch.setitem(globals(), "TTL_S", 60)
    grace_s, options = (2, {"grace": 2}) if kind.has_grace else (DEFAULT_GRACE_S, {})
    behave = work_for(work_s if kind.calls_function else min(work_s, grace_s))
    with suppress(RaftkvError):
        async with running(kind, node, behave, **options) as process:
            await asyncio.sleep(0.3)
            loop.sockets.partition_counts[str(node.port)] += 1
            stopped = now()
            process.client.stop()
            await asyncio.wait([process.task])
    loop.sockets.heal_partition(str(node.port))
    assert now() - stopped < (grace_s if work_s else 0) + RELEASE_TIMEOUT_S + 0.1

    # Only a loop's own "async with job" reports that its acknowledgement has failed.
    assert kind.run is queue_loop or process.task.exception() is None


async def test_shutdown_abandons_pending_job_ack_after_grace_period(loop: MemoryLoop, node: RestNode) -> None:
    async def patient_worker(worker_client: AsyncClient, work: Work) -> None:
        await worker_client.queue("part", ttl=60).work(lambda _: work(), grace=5)

    async with running(ActivityType(patient_worker, put_job), node, work_for(0.5)) as process:
        loop.sockets.partition_counts[str(node.port)] += 1
        await asyncio.sleep(1)
        stopped = now()
    loop.sockets.heal_partition(str(node.port))
    assert (process.finished, round(now() - stopped)) == (1, 5)


async def assert_processes_new_work(kind: ActivityType, process: Process, client: AsyncClient) -> None:
    calls = len(process.began)
    await kind.offer(client)
    await asyncio.wait_for(process.has_begun(calls + 1), 20)


@pytest.mark.slow
@for_activities()
async def test_work_loop_resumes_after_expired_token_is_renewed(
    kind: ActivityType, account: Account, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(kind, account.node, work_for(0), account.client()) as process:
        await account.revoke_token()
        await asyncio.sleep(3 * TTL_S)
        assert "credentials are no longer accepted" in caplog.text
        await account.renew_token()
        await assert_processes_new_work(kind, process, account.admin)


@pytest.mark.slow
@for_activities()
@pytest.mark.parametrize("for_s", [TTL_S / 2, 10 * TTL_S], ids=["briefly", "long"])
async def test_work_loop_reports_permission_denied_and_resumes_when_permission_is_restored(
    kind: ActivityType, for_s: float, account: Account, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(kind, account.node, work_for(0), account.client()) as process:
        await asyncio.sleep(1)
        await account.allow(prefix="elsewhere/")
        await kind.offer(account.admin)
        await asyncio.sleep(for_s)
        assert PermissionDenied in map(type, process.client.background_errors.values())
        assert 1 <= caplog.text.count("Retrying ") <= 6
        await account.allow()
        await assert_processes_new_work(kind, process, account.admin)
        await asyncio.sleep(2 * TTL_S)
        assert process.client.background_errors == {}


@pytest.mark.mostly_slow
@for_activities()
@pytest.mark.parametrize("missing", ["everything", "read or watch"])
async def test_missing_permission_at_startup_raises_permission_denied(
    kind: ActivityType, missing: str, account: Account
) -> None:
    if missing == "everything" or kind.run is leader:
        await account.allow(prefix="elsewhere/")
    else:
        await account.allow(("write",) if kind.run in (schedule, worker, queue_loop) else ("read", "write"))
    async with account.client() as client, asyncio.timeout(1):
        with pytest.raises(PermissionDenied):
            await kind.run(client, lambda: pytest.fail("it has begun to work"))
        assert client.background_errors == {}


@pytest.mark.deep
@for_activities()
async def test_work_loop_continues_after_all_cluster_members_are_replaced(
    kind: ActivityType, tmp_path: Path
) -> None:
    async with harness.launch_cluster(tmp_path, size=1) as cluster:
        (old,) = cluster.nodes
        async with running(kind, old, work_for(0), AsyncClient(old.url)) as process:
            new = start_new_node(cluster, "n2", old)
            await add_member(cluster, new, old)
            await until_voters(cluster, old, "n1", "n2")
            await asyncio.sleep(TTL_S)
            async with AsyncClient(new.url) as client:
                await client.remove_member("n1")
                await old.wait_for_exit()
                await assert_processes_new_work(kind, process, client)


@pytest.mark.deep
@for_activities()
async def test_repeated_work_does_not_leak_client_objects(
    kind: ActivityType, node: RestNode, client: AsyncClient
) -> None:
    sizes = []
    calls = 20
    async with running(kind, node, work_for(0)) as process:
        for _ in range(3):
            for _ in range(calls):
                await assert_processes_new_work(kind, process, client)

                # A job's id is in use until the job is acknowledged.
                await asyncio.sleep(0.05)
            await asyncio.sleep(TTL_S)
            sizes.append(count_client_objects())

    # Some objects live on for a while, so the size varies. A leak would show in each interval.
    assert min(later - earlier for earlier, later in pairwise(sizes)) < calls / 2


async def test_lock_waiter_acquires_lock_after_outage_longer_than_waiter_lease_ttl(
    loop: MemoryLoop, node: RestNode, client: AsyncClient
) -> None:
    async with client.lock("l", ttl=60):
        waiting = asyncio.create_task((waiter := client.lock("l", ttl=TTL_S)).acquire())
        await asyncio.sleep(1)
        await outage(loop, node, 3 * TTL_S)
    await waiting
    waiter.check()
    await waiter.release()


@pytest.mark.mostly_slow
@for_activities()
async def test_work_loop_runs_again_on_reopened_client(kind: ActivityType, node: RestNode) -> None:
    client = AsyncClient(node.url, learn=False)
    for _ in range(2):
        async with running(kind, node, work_for(0.5), client) as process:
            pass
        assert process.finished == 1


# -- single activities ---------------------------------------------------------------------------------------


async def attempts(client: AsyncClient) -> list[tuple[int, str]]:
    """Return the attempt number and status of each run for the schedule's first due time."""
    runs = (await client.schedule_runs("part"))[::-1]
    return [(run.attempt, run.status) for run in runs if run.due == runs[0].due]


async def test_failing_scheduled_run_is_abandoned_after_max_attempts(
    node: RestNode, client: AsyncClient
) -> None:
    async with running(ActivityType(schedule), node, raises, max_attempts=2) as process:
        await process.has_begun(3)
    assert await attempts(client) == [(1, "failed"), (2, "failed")]
    assert "the feed is down" in (await client.schedule_runs("part"))[-1].error


async def test_scheduled_run_that_loses_lease_is_abandoned_after_max_attempts(
    node: RestNode, client: AsyncClient
) -> None:
    async def dies() -> None:
        await client.revoke((await client.leader("schedules/{part}/leader")).lease)
        await asyncio.sleep(100)

    async with running(ActivityType(schedule), node, dies, max_attempts=2, grace=0) as process:
        await process.has_begun(3)
    assert await attempts(client) == [(1, "interrupted"), (2, "interrupted")]


async def test_scheduled_run_interrupted_by_shutdown_consumes_no_attempt(
    node: RestNode, client: AsyncClient
) -> None:
    for duration_s in (100, 100, 0):
        async with running(ActivityType(schedule), node, work_for(duration_s), max_attempts=1, grace=0.5):
            pass
    assert await attempts(client) == [(1, "interrupted"), (1, "interrupted"), (1, "succeeded")]


async def test_stop_sets_stop_event_or_cancels_leader_function_without_stop_parameter(
    client: AsyncClient,
) -> None:
    notified = []

    async def listens(leadership: object, stop: asyncio.Event) -> None:
        notified.append(await stop.wait())

    both = asyncio.gather(
        client.run_as_leader("a", listens), client.run_as_leader("b", lambda _: asyncio.sleep(100))
    )
    await asyncio.sleep(1)
    client.stop()
    await asyncio.wait_for(both, 0.5)
    assert notified == [True]


async def test_last_partition_assignment_change_after_client_stop_reports_all_partitions_lost(
    client: AsyncClient,
) -> None:
    lost = []
    async with client.partitions("part", 2) as partitions:
        async for change in partitions.changes():
            client.stop()
            lost.append((change.lost, len(partitions.owned)))
        assert await has_no_leased_keys(client)
    assert lost == [(set(), 2), ({0, 1}, 2)]


async def test_running_work_function_can_open_views_and_watches_after_client_stop(
    node: RestNode, client: AsyncClient
) -> None:
    async def behave() -> None:
        await asyncio.sleep(0.5)
        async with process.client.view("result") as view, process.client.watch("result") as watch:
            await view.wait_for((await client.put("result", "done")).revision)
            assert (await anext(aiter(watch))).key == "result"

    async with running(ActivityType(schedule), node, behave) as process:
        process.client.stop()
    assert process.finished == 1


async def test_abandoned_watch_loop_does_not_prevent_client_close(client: AsyncClient) -> None:
    await put_input(client)
    async for _ in client.watch("input", from_revision=1):
        break
    await client.close()
    with pytest.raises(RuntimeError, match="closed"):
        await client.get("input")


async def test_job_that_raises_system_exit_consumes_attempt(client: AsyncClient) -> None:
    queue = client.queue("part", backoff=0)
    await put_job(client)
    with pytest.raises(SystemExit):
        await queue.work(lambda _: exits())
    async with await queue.get() as job:
        assert job.attempt == 2


async def test_scheduled_run_that_fails_during_shutdown_consumes_no_attempt(
    node: RestNode, client: AsyncClient
) -> None:
    async def fails_soon() -> None:
        await asyncio.sleep(1)
        await raises()

    for behave in (fails_soon, work_for(0)):
        async with running(ActivityType(schedule), node, behave, max_attempts=1):
            pass
    assert await attempts(client) == [(1, "failed"), (1, "succeeded")]


async def test_job_runs_once_if_outage_is_shorter_than_lease_ttl(
    loop: MemoryLoop, node: RestNode, client: AsyncClient
) -> None:
    async def patient_worker(worker_client: AsyncClient, work: Work) -> None:
        await worker_client.queue("part", ttl=30).work(lambda _: work())

    async with running(ActivityType(patient_worker, put_job), node, work_for(0.5)) as process:
        loop.sockets.reset_connections(loop)  # or an open connection would deliver the first request later
        await outage(loop, node, 2 * process.client.timeout_s)
        await asyncio.sleep(5)
        assert process.finished == 1
    assert await client.queue("part").get(wait=0) is None


async def test_watch_revision_advances_only_at_last_event_of_transaction(client: AsyncClient) -> None:
    async with client.watch(prefix="k") as watch:
        first = await client.txn().then(Put("k1", "v"), Put("k2", "v")).commit()
        await client.txn().then(Put("k3", "v"), Put("k4", "v")).commit()
        revisions = []
        async for event in watch:
            revisions.append(watch.revision)
            if event.key == "k3":
                client.stop()
    assert revisions == [first.revision - 1, first.revision, first.revision]
    assert watch.revision == first.revision
