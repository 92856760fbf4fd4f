"""Tests for failover of APScheduler and Celery beat, with three processes each.

One process is killed after claiming a run, and then the raftkv leader is killed.
"""

import signal
from collections import Counter
from collections.abc import Callable
from datetime import datetime

import pytest

from tests.support.examples.programs import ExampleSite, Program, requires_program
from tests.system.examples.conftest import site as site  # noqa: PLC0414 - a fixture
from tools.harness.waiting import until

pytestmark = pytest.mark.deep

KILL_SWITCH_SOURCE = """
import os, signal

def die_if_told():
    try:
        os.unlink("die")
    except FileNotFoundError:
        return
    os.kill(os.getpid(), signal.SIGKILL)
"""

APSCHEDULER = """
from apscheduler.events import EVENT_JOB_EXECUTED, EVENT_JOB_SUBMITTED, EVENT_SCHEDULER_STARTED
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.blocking import BlockingScheduler

class Executor(ThreadPoolExecutor):
    def submit_job(self, job, run_times):
        die_if_told()
        super().submit_job(job, run_times)

def say(what, *times):
    for time in times:
        os.write(1, b"%s %d\\n" % (what, time.timestamp()))

scheduler = BlockingScheduler(
    jobstores={"default": {"type": "raftkv", "takeover_s": 4}},
    executors={"default": Executor()},
    job_defaults={"misfire_grace_time": None, "coalesce": False, "max_instances": 100},
    timezone="UTC",
)
scheduler.add_listener(lambda event: say(b"began", *event.scheduled_run_times), EVENT_JOB_SUBMITTED)
scheduler.add_listener(lambda event: say(b"ran", event.scheduled_run_time), EVENT_JOB_EXECUTED)
scheduler.add_job("os:getpid", "cron", second="*", id="tick", replace_existing=True)
scheduler.add_listener(lambda event: os.write(1, b"ready\\n"), EVENT_SCHEDULER_STARTED)
scheduler.start()
"""

CELERY = """
from celery import Celery
from celery.beat import BeatLazyFunc

app = Celery("shop")
app.conf.beat_scheduler = "raftkv"
app.conf.raftkv_beat_takeover_s = 3
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.5, "args": [BeatLazyFunc(die_if_told)]}}

@app.task(name="tick")
def tick(_):
    pass
"""


async def kill_scheduler_then_leader(
    site: ExampleSite, programs: list[Program], count: Callable[[], int]
) -> Program:
    """Kill a scheduler and then the leader, checking that runs continue. Return the killed scheduler."""

    async def wait_for_runs(when: str) -> None:
        target = count() + 2
        await until(lambda: count() >= target, f"runs {when}")

    await wait_for_runs("at first")
    (site.cluster.directory / "die").touch()
    (killed,) = await until(lambda: [proc for proc in programs if proc.process.poll()], "one is killed")
    assert killed.process.returncode == -signal.SIGKILL
    await wait_for_runs("without one process")
    (await site.cluster.leader()).kill()
    await wait_for_runs("without the leader")
    await wait_for_runs("with the new leader")
    assert [program for program in programs if program.process.poll() is not None] == [killed]
    return killed


async def test_apscheduler_skips_no_run_when_scheduler_and_leader_are_killed(site: ExampleSite) -> None:
    (site.cluster.directory / "shop.py").write_text(KILL_SWITCH_SOURCE + APSCHEDULER)
    schedulers = [site.start("python shop.py") for _ in range(3)]
    for scheduler in schedulers:
        await scheduler.wait_for_log("ready")

    def seconds(event: str, *programs: Program) -> list[int]:
        return [int(second) for program in programs for second in program.find_in_log(rf"{event} (\d+)\n")]

    killed = await kill_scheduler_then_leader(site, schedulers, lambda: len(seconds("ran", *schedulers)))
    ran = seconds("ran", *schedulers)
    due = set(range(min(ran), max(ran) + 1)) - set(seconds("began", killed))
    await until(lambda: due <= set(seconds("ran", *schedulers)), "all due runs")
    # A machine that stalls for seconds may repeat a run, but not silently.
    assert len(ran) == len(set(ran)) or any(
        scheduler.find_in_log("may be repeated") for scheduler in schedulers
    )


@requires_program("redis-server")
async def test_celery_runs_every_claimed_task_when_beat_and_leader_are_killed(site: ExampleSite) -> None:
    (site.cluster.directory / "shop.py").write_text(KILL_SWITCH_SOURCE + CELERY)
    redis = site.start(f"redis-server --bind 127.0.0.1 --port {site.broker_port} --save ''")
    await redis.wait_for_log("Ready to accept connections")
    worker = site.start("celery --app shop worker --pool solo --without-mingle --loglevel INFO")
    beats = [site.start("celery --app shop beat --loglevel INFO") for _ in range(3)]
    for beat in beats:
        await beat.wait_for_log("beat: Starting")

    def ran() -> Counter[str]:
        return Counter(worker.find_in_log(r"Task tick\[(\S+)\] succeeded"))

    def logged(pattern: str) -> list[str]:
        return [task_id for beat in beats for task_id in beat.find_in_log(pattern)]

    key = "celery-beat/{shop}/last/tick"
    first = (await until(lambda: site.client.get(key), "the first beat writes")).json()
    killed = await kill_scheduler_then_leader(site, beats, lambda: len(ran()))
    last = (await site.client.get(key)).json()
    elapsed = datetime.fromisoformat(last["at"]) - datetime.fromisoformat(first["at"])
    assert last["count"] - first["count"] <= elapsed.total_seconds() / 0.5

    sending = r"Claimed a run of tick \(tick\) as (\S+)"
    claimed = await until(lambda: len(ids := set(logged(sending))) >= last["count"] and ids, "all are sent")
    await until(lambda: claimed <= set(ran()), "all runs, also that of the killed beat")
    repeated = {task_id for task_id, times in ran().items() if times > 1}
    assert repeated <= set(logged(r"Taking over the task (\S+)"))
    for beat in beats:
        if beat is not killed:
            await beat.stop()
