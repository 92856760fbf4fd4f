"""The soak test's application: ``shop_program.py`` processes, and checks of their results."""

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
    SUMMARY_REQUESTED,
    SUMMARY_WRITTEN,
)
from tools.e2e.queue_upgrade import QueueProcess
from tools.harness.waiting import DEADLINE_S

ROLES = ("web", "worker", "scheduler")

# The first process of each role runs from the upgrade to the end. Deployments replace the second.
LONG_LIVED_PROCESSES = tuple(f"{role}-1" for role in ROLES)
REDEPLOYED_PROCESSES = tuple(f"{role}-2" for role in ROLES)
BACKUP = "backup"

QUEUE = f"queues/{{{NAME}}}/"

_POLL_S = 0.25

Report = dict[str, Any]


class Shop:
    """The shop's processes. ``running`` has the current ones by name. Checks raise ``AssertionError``."""

    def __init__(self, directory: Path, variables: Mapping[str, str], stack: AsyncExitStack) -> None:
        """Set up the shop.

        ``variables`` are environment variables with the connection settings. The processes are killed when
        ``stack`` closes.
        """
        self._directory = directory
        self._variables = variables
        self._stack = stack
        self._tokens: dict[str, str] = {}
        self._started: list[QueueProcess] = []
        self.running: dict[str, QueueProcess] = {}

    async def create_users(self, admin: AsyncClient) -> None:
        """Create a user for the shop and one for the backup. Only the latter is an administrator."""
        prefixes = (shop_program.SETTINGS, f"{NAME}/", QUEUE, f"schedules/{{{NAME}}}/")
        permissions = [Permission(("read", "write", "watch"), prefix=prefix) for prefix in prefixes]
        permissions.append(Permission(("read", "write", "watch"), key=NAME))
        for user, granted in ((NAME, permissions), (BACKUP, [Permission(("admin",))])):
            await admin.roles.set(user, granted)
            await admin.users.set(user, roles=[user])
            token = (await admin.tokens.create(user)).token
            assert token is not None
            self._tokens[user] = token

    async def start(self, name: str, build: Build, arguments: Sequence[str] = ()) -> QueueProcess:
        """Start a process, which replaces any entry with the same name in ``running``."""
        role = name.partition("-")[0]
        log = self._directory / f"{name}.{len(self._started)}.log"
        token = self._tokens[BACKUP if role == BACKUP else NAME]
        environment = {**os.environ, **self._variables, TOKEN_VARIABLE: token}
        with log.open("wb") as errors:
            # Like the nodes, each process has its own session, so that Ctrl-C only reaches the test.
            options = {"stderr": errors, "env": environment, "start_new_session": True}
            process = await build.start_program(Path(shop_program.__file__), role, *arguments, **options)
        program = self.running[name] = QueueProcess(f"{name} of {build.name}", process, log)
        self._started.append(program)
        self._stack.push_async_callback(program.kill)
        return program

    async def stop(self, name: str) -> None:
        await self.running.pop(name).stop()

    def check_running(self) -> None:
        for program in self.running.values():
            program.check()

    async def until_no_problems(self, problems: Callable[[], Awaitable[list[str]]], description: str) -> None:
        """Wait until ``problems`` returns none. Unlike ``until``, poll slowly and list them on timeout."""
        deadline_s = time.monotonic() + DEADLINE_S
        while remaining := await problems():
            self.check_running()
            assert time.monotonic() < deadline_s, (
                f"after {DEADLINE_S:g} s, {description}: {'; '.join(remaining)}"
            )
            await asyncio.sleep(_POLL_S)

    def check_logs(self) -> None:
        """Check that no process has logged an error. Warnings about outages are allowed."""
        for program in self._started:
            text = program.log.read_text()
            has_error = any(line.startswith(("ERROR", "CRITICAL", "Traceback")) for line in text.splitlines())
            assert not has_error, f"{program.name} has logged an error in {program.log}:\n{text[-2000:]}"

    def latest_report(self, name: str, kind: str) -> Report:
        """Return the last report of this kind from a running process, or ``{}``."""
        return next((report for report in reversed(self.running[name].reports) if report["kind"] == kind), {})

    def reports(self, kind: str) -> list[Report]:
        return [report for program in self._started for report in program.reports if report["kind"] == kind]

    def count_successors(self) -> int:
        """Return how many deliveries are known to have ended after their job was replaced."""
        return sum(summary["has_successor"] for summary in self.reports("summary"))

    def check_data(self, stored: Mapping[str, str]) -> None:
        """Check that all work was done exactly once and matches ``stored``. All work must have stopped."""
        orders = sorted(self.reports("order"), key=lambda order: order["number"])
        numbers = range(1, len(orders) + 1)
        _check_exactly_once("orders", [order["number"] for order in orders], numbers)
        _check_exactly_once("payments", [payment["number"] for payment in self.reports("payment")], numbers)
        summaries = [summary["number"] for summary in self.reports("summary")]
        assert summaries.count(len(orders)) == 1, "the last replacement of the summary hasn't run once"
        assert len(set(summaries)) == len(summaries), "a summary has run twice"
        due_times = [run["due_s"] for run in self.reports("run")]
        _check_exactly_once(
            "scheduled runs", due_times, range(min(due_times), max(due_times) + 1, RUN_EVERY_S)
        )

        expected = {f"{CATALOG}{order['number'] % ARTICLES}": order["article"] for order in orders}
        revenue = sum(order["amount"] for order in orders)
        totals = {ORDERS: len(orders), PAYMENTS: len(orders), REVENUE: revenue, RUNS: len(due_times)}
        totals |= {SUMMARY_REQUESTED: len(orders), SUMMARY_WRITTEN: len(orders)}
        expected |= {key: str(total) for key, total in totals.items()}
        actual = {key: value for key, value in stored.items() if key.startswith((f"{NAME}/", "queues/"))}
        wrong = {key: (actual.get(key), expected.get(key)) for key, _ in actual.items() ^ expected.items()}
        assert not wrong, f"these keys have the first value instead of the second: {wrong}"


def _check_exactly_once(label: str, actual: Sequence[int], expected: range) -> None:
    missing = Counter(expected) - Counter(actual)
    extra = Counter(actual) - Counter(expected)
    assert not missing, f"these {label} are missing: {list(missing)[:10]}"
    assert not extra, f"these {label} have happened too often: {list(extra)[:10]}"
