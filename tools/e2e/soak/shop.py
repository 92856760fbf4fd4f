"""The application of a run: the processes of ``shop_program.py``, and the checks of what they have done."""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from raftkv import AsyncClient, Permission
from raftkv.client.http.credentials import TOKEN_VARIABLE
from tests.support.waiting import DEADLINE_S
from tools.e2e.builds import Build
from tools.e2e.clients import shop_program
from tools.e2e.clients.shop_program import (
    ARTICLES,
    CATALOG,
    NAME,
    ORDERS,
    PAYMENTS,
    REVENUE,
    RUN_EVERY_S,
    RUNS,
)
from tools.e2e.queue_upgrade import Program

ROLES = ("web", "worker", "scheduler")

# The first process of each role lasts from the upgrade to the end. Deployments replace the second.
LASTING = tuple(f"{role}-1" for role in ROLES)
DEPLOYED = tuple(f"{role}-2" for role in ROLES)
BACKUP = "backup"

QUEUE = f"queues/{{{NAME}}}/"

_POLL_S = 0.25

Report = dict[str, Any]


class Shop:
    """``running`` has the current process of each name. Checks raise ``AssertionError``."""

    def __init__(self, directory: Path, variables: Mapping[str, str], stack: AsyncExitStack) -> None:
        """``variables`` tell the processes how to reach the cluster. ``stack`` kills them at its end."""
        self._directory = directory
        self._variables = variables
        self._stack = stack
        self._tokens: dict[str, str] = {}
        self._started: list[Program] = []
        self.running: dict[str, Program] = {}

    async def create_users(self, admin: AsyncClient) -> None:
        """Only the backup is an administrator."""
        prefixes = (shop_program.SETTINGS, f"{NAME}/", QUEUE, f"schedules/{{{NAME}}}/")
        permissions = [Permission(("read", "write", "watch"), prefix=each) for each in prefixes]
        permissions.append(Permission(("read", "write", "watch"), key=NAME))
        for user, granted in ((NAME, permissions), (BACKUP, [Permission(("admin",))])):
            await admin.roles.set(user, granted)
            await admin.users.set(user, roles=[user])
            token = (await admin.tokens.create(user)).token
            assert token is not None
            self._tokens[user] = token

    async def start(self, name: str, build: Build, arguments: Sequence[str] = ()) -> Program:
        """Start a process, which takes the place of an earlier one in ``running``."""
        role = name.partition("-")[0]
        log = self._directory / f"{name}.{len(self._started)}.log"
        token = self._tokens[BACKUP if role == BACKUP else NAME]
        environment = {**os.environ, **self._variables, TOKEN_VARIABLE: token}
        with log.open("wb") as errors:
            # Like the nodes, each process has its own session, so that Ctrl-C only reaches the test.
            options = {"stderr": errors, "env": environment, "start_new_session": True}
            process = await build.start_program(Path(shop_program.__file__), role, *arguments, **options)
        program = self.running[name] = Program(f"{name} of {build.name}", process, log)
        self._started.append(program)
        self._stack.push_async_callback(program.kill)
        return program

    async def stop(self, name: str) -> None:
        await self.running.pop(name).stop()

    def check_running(self) -> None:
        for program in self.running.values():
            program.check()

    async def until_none(self, problems: Callable[[], Awaitable[list[str]]], what: str) -> None:
        """Wait until there are no ``problems``. Unlike ``until``, this asks rarely, and names those left."""
        deadline_s = time.monotonic() + DEADLINE_S
        while remaining := await problems():
            self.check_running()
            assert time.monotonic() < deadline_s, f"after {DEADLINE_S:g} s, {what}: {'; '.join(remaining)}"
            await asyncio.sleep(_POLL_S)

    def check_logs(self) -> None:
        """A process may warn of an outage, but may log no error."""
        for program in self._started:
            text = program.log.read_text()
            has_error = any(line.startswith(("ERROR", "CRITICAL", "Traceback")) for line in text.splitlines())
            assert not has_error, f"{program.name} has logged an error in {program.log}:\n{text[-2000:]}"

    def latest(self, name: str, kind: str) -> Report:
        """Return the last report of this kind from a running process, or ``{}``."""
        return next((each for each in reversed(self.running[name].reports) if each["kind"] == kind), {})

    def reports(self, kind: str) -> list[Report]:
        return [each for program in self._started for each in program.reports if each["kind"] == kind]

    def check_data(self, stored: Mapping[str, str]) -> None:
        """Check that all work was done once, and that ``stored`` has its result. No process may work now."""
        orders = sorted(self.reports("order"), key=lambda each: each["number"])
        numbers = range(1, len(orders) + 1)
        _check_once("orders", [each["number"] for each in orders], numbers)
        _check_once("payments", [each["number"] for each in self.reports("payment")], numbers)
        dues = [each["due_s"] for each in self.reports("run")]
        _check_once("scheduled runs", dues, range(min(dues), max(dues) + 1, RUN_EVERY_S))

        wanted = {f"{CATALOG}{each['number'] % ARTICLES}": each["article"] for each in orders}
        revenue = sum(each["amount"] for each in orders)
        totals = {ORDERS: len(orders), PAYMENTS: len(orders), REVENUE: revenue, RUNS: len(dues)}
        wanted |= {key: str(total) for key, total in totals.items()}
        found = {key: value for key, value in stored.items() if key.startswith((f"{NAME}/", "queues/"))}
        wrong = {key: (found.get(key), wanted.get(key)) for key, _ in found.items() ^ wanted.items()}
        assert not wrong, f"these keys have the first value instead of the second: {wrong}"


def _check_once(what: str, found: Sequence[int], wanted: range) -> None:
    missing = Counter(wanted) - Counter(found)
    extra = Counter(found) - Counter(wanted)
    assert not missing, f"these {what} are missing: {list(missing)[:10]}"
    assert not extra, f"these {what} have happened too often: {list(extra)[:10]}"
