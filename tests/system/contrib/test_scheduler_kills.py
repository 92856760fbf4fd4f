"""Three processes of each scheduler. One is killed when it has claimed a run, and then raftkv's leader."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable
from datetime import datetime

import pytest

from tests.support.examples.programs import Program, Site, needs
from tests.support.waiting import until
from tests.system.examples.conftest import site as site  # noqa: PLC0414 - a fixture

pytestmark = pytest.mark.deep

DYING = """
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


async def kill_one_and_the_leader(site: Site, programs: list[Program], count: Callable[[], int]) -> Program:
    """Returns the program that was killed. There are new runs before and after each kill."""

    async def goes_on(when: str) -> None:
        target = count() + 2
        await until(lambda: count() >= target, f"runs {when}")

    await goes_on("at first")
    (site.cluster.directory / "die").touch()
    (killed,) = await until(lambda: [each for each in programs if each.process.poll()], "one is killed")
    assert killed.process.returncode == -signal.SIGKILL
    await goes_on("without one process")
    (await site.cluster.leader()).kill()
    await goes_on("without the leader")
    await goes_on("with the new leader")
    assert [each for each in programs if each.process.poll() is not None] == [killed]
    return killed


async def test_apscheduler(site: Site) -> None:
    (site.cluster.directory / "shop.py").write_text(DYING + APSCHEDULER)
    schedulers = [site.start("python shop.py") for _ in range(3)]
    for each in schedulers:
        await each.logs("ready")

    def seconds(what: str, *programs: Program) -> list[int]:
        return [int(second) for each in programs for second in each.find(rf"{what} (\d+)\n")]

    killed = await kill_one_and_the_leader(site, schedulers, lambda: len(seconds("ran", *schedulers)))
    ran = seconds("ran", *schedulers)
    due = set(range(min(ran), max(ran) + 1)) - set(seconds("began", killed))
    await until(lambda: due <= set(seconds("ran", *schedulers)), "all due runs")
    # A machine that stalls for seconds may repeat a run, but not silently.
    assert len(ran) == len(set(ran)) or any(each.find("may be repeated") for each in schedulers)


@needs("redis-server")
async def test_celery(site: Site) -> None:
    (site.cluster.directory / "shop.py").write_text(DYING + CELERY)
    redis = site.start(f"redis-server --bind 127.0.0.1 --port {site.broker_port} --save ''")
    await redis.logs("Ready to accept connections")
    worker = site.start("celery --app shop worker --pool solo --without-mingle --loglevel INFO")
    beats = [site.start("celery --app shop beat --loglevel INFO") for _ in range(3)]
    for each in beats:
        await each.logs("beat: Starting")

    def ran() -> Counter[str]:
        return Counter(worker.find(r"Task tick\[(\S+)\] succeeded"))

    def logged(pattern: str) -> list[str]:
        return [task_id for each in beats for task_id in each.find(pattern)]

    key = "celery-beat/{shop}/last/tick"
    first = (await until(lambda: site.client.get(key), "the first beat writes")).json()
    killed = await kill_one_and_the_leader(site, beats, lambda: len(ran()))
    last = (await site.client.get(key)).json()
    elapsed = datetime.fromisoformat(last["at"]) - datetime.fromisoformat(first["at"])
    assert last["count"] - first["count"] <= elapsed.total_seconds() / 0.5

    sending = r"Claimed a run of tick \(tick\) as (\S+)"
    claimed = await until(lambda: len(ids := set(logged(sending))) >= last["count"] and ids, "all are sent")
    await until(lambda: claimed <= set(ran()), "all runs, also that of the killed beat")
    repeated = {task_id for task_id, times in ran().items() if times > 1}
    assert repeated <= set(logged(r"Taking over the task (\S+)"))
    for each in beats:
        if each is not killed:
            await each.stop()
