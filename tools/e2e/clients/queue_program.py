"""A queue worker or producer: ``python queue_program.py URLS work|produce|work-backlog|produce-backlog``.

It also runs with the last release's client, so it uses only that release's API. It runs until SIGTERM,
and prints a JSON line for each job that it enqueues or starts.
"""

import json
import logging
import os
import secrets
import signal
import sys
import time
from itertools import cycle, product

from raftkv import Client, Increment, Job

QUEUE = "mail"
COUNTERS = "sent/{mail}/"
BACKLOG_QUEUE = "news"
BACKLOG_COUNTERS = "sent/{news}/"
DELAY_S = 3.0
PRIORITIES = (0, 100, -100)

# Only a guard against hangs: no timeout or TTL may expire on a busy machine.
DEADLINE_S = 60.0

# Job duration: long enough that one worker rarely gets a whole batch.
_WORK_S = 0.05
_PRODUCE_INTERVAL_S = 0.3

# Without this limit, slow workers might starve the lowest-priority jobs.
_MAX_WAITING_JOBS = 10

_BACKLOG_JOBS = 100
_BACKLOG_SLOTS = 16
# Jobs of the backlog finish at multiples of this time, so that many finish together.
_TICK_S = 0.25


def report(**fields: object) -> None:
    # One system call, so that the lines of several threads don't mix.
    os.write(sys.stdout.fileno(), f"{json.dumps(fields)}\n".encode())


def send_mail(job: Job) -> None:
    report(id=job.id, began_s=time.time(), revision=job.fencing_token)
    time.sleep(_WORK_S)
    if job.json()["fails"] and job.attempt == 1:
        # Raise the error to give it a traceback.
        try:
            raise ConnectionError("the mail server is down")
        except ConnectionError as error:
            job.retry(0.1, error=error)
    else:
        job.ack(Increment(COUNTERS + job.id))


def produce(client: Client) -> None:
    """Enqueue pairs of jobs at each priority, with and without a delay. One job per pair fails once."""
    queue = client.queue(QUEUE)
    signals = list[int]()
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    for priority, delay_s in cycle(product(PRIORITIES, (0, DELAY_S))):
        time.sleep(_PRODUCE_INTERVAL_S)
        while not signals and queue.stats().waiting >= _MAX_WAITING_JOBS:
            time.sleep(_PRODUCE_INTERVAL_S)
        if signals:
            return
        jobs = {secrets.token_hex(8): json.dumps({"fails": fails}) for fails in (False, True)}
        due_s = time.time() + delay_s
        queue.put_many(jobs, delay=delay_s, priority=priority)
        for job_id in jobs:
            report(id=job_id, priority=priority, delay_s=delay_s, due_s=due_s)


def send_news(job: Job) -> None:
    report(id=job.id, began_s=time.time(), revision=job.fencing_token)
    time.sleep(_TICK_S - time.time() % _TICK_S)
    # Acknowledge like a Django task, because ``ack`` is never batched.
    job._ack_and_prefetch(Increment(BACKLOG_COUNTERS + job.id))


def produce_backlog(client: Client) -> None:
    """Keep enough jobs waiting for all slots."""
    queue = client.queue(BACKLOG_QUEUE)
    signals = list[int]()
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    while not signals:
        if queue.stats().waiting < _BACKLOG_JOBS:
            for job_id in queue.put_many([""] * _BACKLOG_JOBS):
                report(id=job_id, due_s=0)
        time.sleep(_PRODUCE_INTERVAL_S)


def main(urls: str, role: str) -> None:
    logging.basicConfig()
    with Client(urls, timeout=DEADLINE_S) as client:
        if role == "work":
            client.queue(QUEUE, ttl=DEADLINE_S).work(send_mail)
        elif role == "work-backlog":
            client.work({client.queue(BACKLOG_QUEUE, ttl=DEADLINE_S): send_news}, concurrency=_BACKLOG_SLOTS)
        elif role == "produce-backlog":
            produce_backlog(client)
        else:
            produce(client)


if __name__ == "__main__":
    main(*sys.argv[1:])
