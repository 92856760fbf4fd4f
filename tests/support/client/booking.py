"""A booking service that uses every call of ``transact``, and its invariants."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from raftkv import AlreadyApplied, AsyncClient, AsyncJob, AsyncTransaction, Outcome, RaftkvError, exists
from raftkv.errors import OutOfBounds
from tests.support.virtual_time import advance

SEATS = 30
CAPACITY = 8
MAX_BOOKINGS_PER_USER = 2


@dataclass
class Task:
    step: str
    user: int
    seat: int


@dataclass
class BookingService:
    """A booking is billed, and then it expires unless its seat is a multiple of 10. Each step is a job."""

    client: AsyncClient
    expiry_queue: str
    rng: Random

    async def book(self, request: str, user: int, seat: int) -> bool:
        async def run(tx: AsyncTransaction) -> bool:
            bookings = await tx.scan(f"{{shop}}/bookings/{user}/")
            if len(bookings) >= MAX_BOOKINGS_PER_USER or await tx.get(f"{{shop}}/seats/{seat}"):
                return False
            tx.require(exists("{shop}/free"))
            tx.increment("{shop}/free", -1, min=0)
            tx.put(f"{{shop}}/seats/{seat}", str(user))
            tx.put(f"{{shop}}/bookings/{user}/{seat}", "")
            tx.enqueue("shop", Task("bill", user, seat))
            tx.enqueue(self.expiry_queue, Task("count", user, seat))
            return True

        while True:
            try:
                return await self.client.transact(run, once=f"{{shop}}/requests/{request}", timeout=1)
            except AlreadyApplied:
                return True
            except OutOfBounds as error:
                if error.outcome is Outcome.NOT_APPLIED:
                    return False
            except RaftkvError:
                await advance(100)

    async def keep_booking(self, user: int, is_open: Callable[[], bool], answers: dict[str, bool]) -> None:
        while is_open():
            request = f"{self.rng.getrandbits(64):x}"
            answers[request] = await self.book(request, user, self.rng.randrange(SEATS))
            await advance(self.rng.random() * 1000)

    async def work(self) -> None:
        names = sorted({"shop", self.expiry_queue})
        queues = [self.client.queue(name, ttl=2, max_attempts=100, backoff=0.1) for name in names]
        await self.client.work(dict.fromkeys(queues, self.handle), concurrency=3)

    async def handle(self, job: AsyncJob) -> None:
        task = job.json(Task)

        async def run(tx: AsyncTransaction) -> None:
            tx.increment(f"{{shop}}/steps/{task.step}")
            tx.ack(job)
            if task.step == "bill":
                await tx.scan("{shop}/seats/", limit=3)
                tx.enqueue(self.expiry_queue, Task("expire", task.user, task.seat), delay=1)
            elif task.step == "expire" and task.seat % 10:
                tx.delete(f"{{shop}}/seats/{task.seat}")
                tx.delete(f"{{shop}}/bookings/{task.user}/{task.seat}")
                tx.increment("{shop}/free")

        await advance(self.rng.random() * 100)
        await self.client.transact(run)
        if self.rng.random() < 0.1:
            raise RuntimeError("a failure after the commit")


async def check_invariants(tx: AsyncTransaction) -> None:
    seats = {(item.text, item.key.split("/")[2]) for item in await tx.scan("{shop}/seats/")}
    bookings = {tuple(item.key.split("/")[2:]) for item in await tx.scan("{shop}/bookings/")}
    assert seats == bookings
    assert max(Counter(user for user, _ in seats).values(), default=0) <= MAX_BOOKINGS_PER_USER
    assert 0 <= (await tx.get("{shop}/free")).json(int) == CAPACITY - len(seats)


async def is_drained(client: AsyncClient) -> bool:
    return not any(each.waiting + each.delayed + each.running for each in (await client.queues()).values())


async def check_each_step_happened_once(client: AsyncClient, answers: dict[str, bool]) -> None:
    """Check a drained service. ``answers`` lacks the requests of customers who have crashed."""
    await client.transact(check_invariants)
    booked = {item.key.split("/")[2] async for item in client.scan("{shop}/requests/")}
    assert answers == {request: request in booked for request in answers}
    steps = {item.key.split("/")[2]: item.json(int) async for item in client.scan("{shop}/steps/")}
    assert steps == dict.fromkeys(("bill", "count", "expire"), len(booked))
