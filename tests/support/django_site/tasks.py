"""Django tasks for the plug-in's tests."""

import asyncio
import os
import sys
import threading
from contextvars import ContextVar

from django.core.cache import caches
from django.db import connection, connections
from django.tasks import TaskContext, task
from django.utils import timezone, translation

from raftkv.contrib.django import client

tenant = ContextVar("tenant", default="nobody")
used_connections: list[tuple[object, object]] = []


@task
def echo(*args: object, **kwargs: object) -> object:
    return [args, kwargs]


@task
async def double(number: int) -> int:
    return 2 * number


@task(takes_context=True)
def count(context: TaskContext, group: str = "ticks") -> int:
    """Count the runs of this task ID, and return this run's position among all runs."""
    client.increment(f"{group}/{context.task_result.id}")
    return client.increment("place").value


@task
def misbehave(how: str) -> object:
    client.increment("runs")
    if how == "exit":
        sys.exit(3)
    if how == "huge":
        return "x" * (40 << 20)
    return {"large": "x" * (1 << 20), "bulky": "x" * 100_000, "no JSON": {1}}[how]


@task(takes_context=True)
def look_at_itself(context: TaskContext) -> object:
    return [context.attempt, look_at_itself.get_result(context.task_result.id).status]


@task(takes_context=True)
def cancel_itself(context: TaskContext) -> None:
    client.queue("django.default").cancel(context.task_result.id.rpartition(".")[2])


@task
def revoke_leases() -> None:
    for item in client.scan("django-tasks/"):
        client.revoke(item.lease)


@task
def switch_context() -> list[str]:
    """Change the language, the time zone and a context variable. Return their previous values."""
    previous = [translation.get_language(), timezone.get_current_timezone_name(), tenant.get()]
    translation.activate("fr")
    timezone.activate("Europe/Paris")
    tenant.set("ada")
    return previous


@task
async def switch_context_async() -> object:
    return switch_context.func()


@task
def record_connections() -> None:
    used_connections.append((connections["default"], caches["default"]))


@task
def query() -> None:
    connection.ensure_connection()
    client.increment("runs")


@task(takes_context=True)
def hang_at_first(context: TaskContext) -> int:
    if context.attempt == 1:
        client.put("hanging", str(os.getpid()))
        threading.Event().wait()
    return context.attempt


@task(takes_context=True)
async def sleep_at_first(context: TaskContext) -> int:
    if context.attempt == 1:
        await asyncio.to_thread(client.put, "hanging", str(os.getpid()))
        await asyncio.Event().wait()
    return context.attempt
