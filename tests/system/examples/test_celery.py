"""Tests for the Celery example: a prefork worker, two beat schedulers and Redis, while nodes are killed."""

import re

import pytest

from tests.support.examples.programs import EXAMPLES, ExampleSite, requires_program
from tools.harness.waiting import until
from tools.harness.web_servers import read_with_long_timeouts

pytestmark = [pytest.mark.deep, requires_program("redis-server")]

GREETING = r"Greeting (\d+): (\w+)"
SENDING = r"Claimed a run of greet \S+ as (\S+)"


async def test_celery_example_counter_has_no_gaps_or_overcount_despite_node_crashes(
    site: ExampleSite,
) -> None:
    worker_command, beat_command = (
        f"{command} --loglevel INFO"
        for command in re.findall(r"(?m)^celery .*", read_with_long_timeouts(EXAMPLES / "celery_app.py"))
    )
    redis = site.start(f"redis-server --bind 127.0.0.1 --port {site.broker_port} --save ''")
    await redis.wait_for_log("Ready to accept connections")
    # The pool forks repeatedly, even while a node is down.
    options = "--pool prefork --concurrency 2 --max-tasks-per-child 2 --without-mingle"
    worker = site.start(f"{worker_command} {options}")
    beats = [site.start(beat_command) for _ in range(2)]
    await site.kill_nodes(lambda: len(worker.find_in_log(GREETING)), 2)
    await site.client.put("config/greeting", "changed")
    await worker.wait_for_log(r"(ForkPoolWorker-\d+).* Greeting \d+: changed", 2)
    for beat in beats:
        await beat.wait_for_log("beat: Starting")
        await beat.stop()

    sent = len({task_id for beat in beats for task_id in beat.find_in_log(SENDING)})
    await worker.wait_for_log(GREETING, sent - 2)  # each beat may have exited between logging and sending
    await until(
        lambda: len(worker.find_in_log(r"\] received")) == len(worker.find_in_log("succeeded in")),
        "all tasks end",
    )
    await worker.stop()
    numbers = sorted({int(number) for number, _ in worker.find_in_log(GREETING)})
    assert len(numbers) <= sent
    assert numbers == list(range(1, int((await site.client.get("greetings")).text) + 1))
