"""Background workloads that run while a check injects faults, and verify their results afterwards."""

import asyncio
import json
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Sequence
from itertools import count
from typing import Any, Self

from tests.system.contract.deployment import Deployment, Node
from tests.system.contract.front_ends import NOT_APPLIED, UNAVAILABLE, Entry, Failure, FrontEnd
from tools.harness.waiting import until

CLIENTS = 3
CALLERS = 5  # concurrent callers per Python client
TIMEOUT_S = 1.0  # request timeout, and so the time lost to a hung node


class Workload(ABC):
    """An async context manager that, on exit, heals all faults and verifies the results."""

    def __init__(self, store: Deployment, nodes: Sequence[Node] = (), timeout_s: float = TIMEOUT_S) -> None:
        """Connect to ``nodes`` (default: the ``entries``), rotating their order for each client."""
        self.store = store
        self.failures: list[Failure] = []
        self._callers = CALLERS if store.configuration.has_python_client else 1
        self._successes = 0
        self._is_over = False
        self._tasks: list[asyncio.Task[None]] = []
        nodes = list(nodes or store.entries)
        orders = (nodes[at % len(nodes) :] + nodes[: at % len(nodes)] for at in range(CLIENTS))
        self._clients = [store.connect(None, *order, timeout_s=timeout_s) for order in orders]

    @abstractmethod
    async def step(self, client: FrontEnd, name: str) -> None:
        """Send requests, and record their results. ``name`` is unique. Raises ``Failure``."""

    @abstractmethod
    async def check(self) -> None: ...

    async def progress(self, steps: int = 15) -> None:
        """Wait until ``steps`` more steps have succeeded."""
        target = self._successes + CLIENTS * self._callers + steps  # in-flight steps don't count
        try:
            await until(lambda: self._successes >= target, "clients are served")
        except AssertionError as error:
            raise error from (self.failures[-1] if self.failures else None)

    async def _work(self, number: int, client: FrontEnd) -> None:
        steps = count()
        callers = self._callers

        async def is_done() -> bool:
            """Run one step per caller. ``until`` sleeps between rounds, leaving CPU time to other tests."""
            nonlocal callers
            names = [f"{number}.{next(steps)}" for _ in range(callers)]
            succeeded = await asyncio.gather(*(self._try(client, name) for name in names))
            # Each timeout costs a new connection. On a busy machine, the reconnects could overload a node so
            # that every call times out. So after all callers fail, only one caller continues.
            callers = self._callers if any(succeeded) else 1
            return self._is_over

        await until(is_done, "the workload ends", float("inf"))

    async def _try(self, client: FrontEnd, name: str) -> bool:
        try:
            await self.step(client, name)
        except Failure as failure:
            self.failures.append(failure)
            return False
        self._successes += 1
        return True

    def _uses_sockets(self) -> bool:
        """A client's first call over a socket only shows that the socket is open."""
        return any(client.carried_calls > 1 for client in self._clients)

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._work(*pair)) for pair in enumerate(self._clients)]
        if self.store.configuration.uses_sockets:
            try:
                await until(self._uses_sockets, "calls use WebSockets")
            except BaseException as error:
                await self.__aexit__(type(error))
                raise
        return self

    async def __aexit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        self._is_over = True
        try:
            if exc_type is None:
                await self.store.heal()
                await asyncio.gather(*self._tasks)
                assert not [failure for failure in self.failures if failure.code not in UNAVAILABLE]
                async with self.store.shard_at_rest():  # a paginated scan doesn't survive a move
                    await self.check()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)


class Writers(Workload):
    """Writes each key once, and verifies that the stored data matches the reported outcomes."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.prefix = self.store.key(f"{secrets.token_hex(4)}/")
        self.acknowledged: dict[str, Entry] = {}
        self.unknown: set[str] = set()

    async def step(self, client: FrontEnd, name: str) -> None:
        key = self.prefix + name
        try:
            self.acknowledged[key] = Entry(name, await client.put(key, name), version=1)
        except Failure as failure:
            if failure.outcome != NOT_APPLIED:
                self.unknown.add(key)
            raise

    async def check(self) -> None:
        for node in self.store.entries:
            stored = await self.store.connect(None, node).scan(self.prefix)
            assert {key: stored[key] for key in stored.keys() - self.unknown} == self.acknowledged
            assert {entry.version for entry in stored.values()} == {1}


class Register(Workload):
    """All clients write and read one key. ``raftkv verify`` must find their history linearizable."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._key = self.store.key("register")
        self._history: list[dict[str, Any]] = []

    async def step(self, client: FrontEnd, name: str) -> None:
        await self._record(client.put(self._key, name), client=name, op="put", value=name)
        await self._record(client.get(self._key), client=name, op="get")

    async def _record(self, request: Awaitable[Any], **line: Any) -> None:
        line |= {"key": self._key, "call": time.monotonic(), "outcome": "unknown"}
        self._history.append(line)
        try:
            result = await request
        except Failure as failure:
            if failure.outcome == NOT_APPLIED or line["op"] == "get":
                line |= {"outcome": "fail", "return": time.monotonic()}
            raise
        line |= {"outcome": "ok", "return": time.monotonic(), "result": {}}
        if line["op"] == "get":
            line["result"] = {"found": True, "value": result.value} if result else {"found": False}

    async def check(self) -> None:
        path = self.store.directory / "history.jsonl"
        path.write_text("".join(json.dumps(line) + "\n" for line in self._history))
        await self.store.run("verify", "--model", "register", path)
