"""One process of a small shop application: ``python shop_program.py ROLE [ARGUMENT...]``.

The soak test uses the roles ``web``, ``worker``, ``scheduler`` and ``backup``. The restore-and-shard test
replaces the first three with ``cashier``, ``payer`` and ``invoicer``, which tolerate a lost lease. Any other
failed call terminates the process or is logged.

The program also runs with the last release. It connects using the standard environment variables, runs until
SIGTERM, and prints a JSON line for each unit of work. It uses a fixed set of keys, so the store doesn't grow.
"""

import asyncio
import json
import logging
import os
import runpy
import secrets
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from raftkv import AsyncClient, Client, ConditionFailed, Increment, Job, JobLost, LockLost, Put, Run

NAME = "shop"
SETTINGS = "config/"
PRICE = "config/price"
CATALOG = "shop/catalog/"
ORDERS = "shop/orders"
PAYMENTS = "shop/{shop}/payments"
REVENUE = "shop/{shop}/revenue"
RUNS = "shop/runs"
SALES = "shop/{shop}/sales"
BILLED = "shop/{shop}/billed"
SUMMARY_JOB = "summary"
SUMMARY_REQUESTED = "shop/{shop}/summary/requested"
SUMMARY_WRITTEN = "shop/{shop}/summary/written"
ARTICLES = 16
RUN_EVERY_S = 2

# Only a guard against hangs: no timeout or TTL may expire on a busy machine.
DEADLINE_S = 60.0

# After a restore, the leases in the backup must expire before work can continue.
SHORT_TTL_S = 10.0

_ORDER_INTERVAL_S = 0.7
_HEALTH_INTERVAL_S = 1.0

# Out of this many jobs, one is delayed, one fails once, and one is slow.
_SPECIAL_JOB_PERIOD = 10

# A worker connected to the producers' node may get every job. Slow jobs give the other worker a chance.
_SLOW_JOB_S = 2 * _ORDER_INTERVAL_S


def report(kind: str, **fields: object) -> None:
    """Print a JSON line with a single write, so that output from two threads doesn't interleave."""
    os.write(sys.stdout.fileno(), json.dumps({"kind": kind, **fields}).encode() + b"\n")


def report_health(client: Client | AsyncClient) -> None:
    report("health", background_errors=list(client.background_errors))


def start_health_reporter(client: Client) -> None:
    def repeat() -> None:
        while True:
            report_health(client)
            time.sleep(_HEALTH_INTERVAL_S)

    threading.Thread(target=repeat, daemon=True).start()


def make_price_getter(client: Client) -> Callable[[], int]:
    """Return a getter for the current price."""
    from pydantic import BaseModel  # noqa: PLC0415 - most roles don't need it

    from raftkv.settings import LiveSettings  # noqa: PLC0415

    class Settings(BaseModel, frozen=True):
        price: int

    settings = LiveSettings(Settings, client, SETTINGS)
    return lambda: settings.current.price


def run_web(client: Client) -> None:
    """Take orders. Only the lock keeps order numbers unique, and the catalog stable during comparison."""
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    price = make_price_getter(client)
    queue = client.queue(NAME)
    with client.view(CATALOG) as catalog:
        while not signals:
            article = secrets.token_hex(100)
            lock = client.lock(NAME, ttl=DEADLINE_S)
            with lock:
                last = client.get(ORDERS)
                number = int(last.text) + 1 if last else 1
                writes = Put(ORDERS, str(number)), Put(f"{CATALOG}{number % ARTICLES}", article)
                written = client.txn().when(lock.held()).then(*writes).commit()
                assert written.succeeded, f"the lock was lost before order {number}"
                catalog.wait_for(written.revision)
                assert set(catalog.values()) == set(client.scan(CATALOG)), "the view differs from the store"

                # Under the lock, so that the last replacement has the highest number.
                requested = Put(SUMMARY_REQUESTED, str(number))
                queue.put(str(number), id=SUMMARY_JOB, if_duplicate="replace", writes=[requested])
            amount = secrets.randbits(32)
            queue.put(
                json.dumps({"number": number, "amount": amount}), delay=int(number % _SPECIAL_JOB_PERIOD == 0)
            )
            fields = {"revision": written.revision, "time_s": time.time(), "price": price()}
            report("order", number=number, amount=amount, article=article, **fields)
            time.sleep(_ORDER_INTERVAL_S)


def run_cashier(client: Client) -> None:
    """Take orders while holding the lock, and reacquire the lock if it is lost."""
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    current_price = make_price_getter(client)
    queue = client.queue(NAME)
    number = 0
    while not signals:
        lock = client.lock(NAME, ttl=SHORT_TTL_S)
        with suppress(LockLost, ConditionFailed), lock:
            while not signals:
                number += 1
                price = current_price()
                lock.check()
                totals = Increment(SALES), Increment(BILLED, price)
                queue.put({"number": number, "amount": price}, when=[lock.held()], writes=totals)
                report("order", number=number, price=price, fencing_token=lock.fencing_token)
                time.sleep(_ORDER_INTERVAL_S)


def invoice(run: Run) -> None:
    """Simulate an external side effect, which a restore doesn't undo."""
    report("run", due_s=int(run.due.timestamp()))


def pay(job: Job) -> None:
    order = job.json()
    if order["number"] % _SPECIAL_JOB_PERIOD == 2:
        time.sleep(_SLOW_JOB_S)
    if order["number"] % _SPECIAL_JOB_PERIOD == 1 and job.attempt == 1:
        job.retry(0.1)
    else:
        job.ack(Increment(PAYMENTS), Increment(REVENUE, order["amount"]))
        report("payment", number=order["number"])


def summarize(client: Client, job: Job) -> None:
    """Run the job that each order replaces. It is slow, so it is usually replaced while it runs."""
    number = job.json()
    time.sleep(_ORDER_INTERVAL_S)
    requested = client.get(SUMMARY_REQUESTED)
    assert requested is not None
    job.ack(Put(SUMMARY_WRITTEN, str(number)))
    report("summary", number=number, has_successor=int(requested.text) > number)


def run_worker(client: Client) -> None:
    def handle(job: Job) -> None:
        if job.id == SUMMARY_JOB:
            summarize(client, job)
        else:
            pay(job)

    client.queue(NAME, ttl=DEADLINE_S).work(handle)


def pay_unless_lost(job: Job) -> None:
    with suppress(JobLost):
        pay(job)


async def run_scheduler() -> None:
    async def count(run: Run) -> None:
        written = await client.txn().when(run.held()).then(Increment(RUNS)).commit()
        assert written.succeeded, f"the schedule was lost before {run.due}"
        report("run", due_s=int(run.due.timestamp()))

    async with AsyncClient(timeout=DEADLINE_S, learn=False) as client:
        cron = f"*/{RUN_EVERY_S} * * * * *"
        schedule = asyncio.create_task(client.schedule(NAME, cron, count, missed="all", ttl=DEADLINE_S))
        while not schedule.done():
            await asyncio.wait([schedule], timeout=_HEALTH_INTERVAL_S)
            report_health(client)
        await schedule


def run_backup(*arguments: str) -> None:
    """Run ``raftkv backup`` with stdout redirected to the log (stderr)."""
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    sys.argv[1:] = ["backup", *arguments]
    runpy.run_module("raftkv", run_name="__main__")


def main(role: str, *arguments: str) -> None:
    if role == "backup":
        run_backup(*arguments)
        return
    logging.basicConfig(format="%(levelname)s %(asctime)s %(name)s: %(message)s")
    if role == "scheduler":
        asyncio.run(run_scheduler())
        return
    with Client(timeout=DEADLINE_S, learn=False) as client:
        start_health_reporter(client)
        if role == "web":
            run_web(client)
        elif role == "cashier":
            run_cashier(client)
        elif role == "invoicer":
            client.schedule(NAME, f"*/{RUN_EVERY_S} * * * * *", invoice, ttl=SHORT_TTL_S)
        elif role == "payer":
            client.queue(NAME, ttl=SHORT_TTL_S).work(pay_unless_lost)
        else:
            run_worker(client)


if __name__ == "__main__":
    main(*sys.argv[1:])
