"""Parsing of the ``RAFTKV_SCHEDULES`` setting. Each entry becomes a call to ``Client.schedule``."""

from collections.abc import Callable
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction, signature
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

import raftkv
from raftkv.contrib.django.conf import add_namespace, client, options_to_kwargs
from raftkv.contrib.django.context import copy_task_context
from raftkv.contrib.django.databases import recycle_connections

_OPTIONS = (
    "call",
    "cron",
    "timezone",
    "missed",
    "retry",
    "max_attempts",
    "backoff",
    "ttl",
    "grace",
    "time_limit",
)


def load_schedules() -> dict[str, Callable[[], None]]:
    """Map each schedule's name to a function that runs the schedule until the client is stopped.

    Raises ``ImproperlyConfigured`` if an entry is invalid.
    """
    return {
        name: _parse_schedule_entry(name, entry)
        for name, entry in getattr(settings, "RAFTKV_SCHEDULES", {}).items()
    }


def _parse_schedule_entry(name: str, entry: dict[str, Any]) -> Callable[[], None]:
    setting_name = f"RAFTKV_SCHEDULES[{name!r}]"
    options = {"timezone": settings.TIME_ZONE, "retry": True} | options_to_kwargs(
        setting_name, entry, _OPTIONS
    )
    if not {"call", "cron"} <= options.keys():
        raise ImproperlyConfigured(f"{setting_name} needs the options CALL and CRON")
    if not isinstance(options["call"], str):
        raise ImproperlyConfigured(f"The CALL of {setting_name} must be text, like 'app.f'")
    target_path = options.pop("call")
    try:
        target = import_string(target_path)
    except ImportError as error:
        raise ImproperlyConfigured(f"The CALL of {setting_name} can't be imported: {error}") from error
    is_function = callable(target) and not any(
        is_kind(target) for is_kind in (iscoroutinefunction, isgeneratorfunction, isasyncgenfunction)
    )
    if not is_function and not hasattr(target, "enqueue"):
        raise ImproperlyConfigured(
            f"The CALL of {setting_name} must be a task, or a function that isn't async and has no yield"
        )
    if _has_required_arguments(target):
        raise ImproperlyConfigured(f"The CALL of {setting_name} needs arguments, but a schedule passes none")
    try:
        raftkv.check_schedule(**{option: value for option, value in options.items() if option != "retry"})
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"{setting_name} is invalid: {error}") from error

    def run_isolated(run: raftkv.Run) -> object:
        return copy_task_context().run(_run_or_enqueue, name, target_path, target, run)

    return lambda: client.schedule(add_namespace(name), function=run_isolated, **options)


def _has_required_arguments(target: Any) -> bool:
    """Return whether a function or a Django task has required arguments, other than a task's context."""
    function = target if callable(target) else getattr(target, "func", target)
    placeholder_args = [None] if getattr(target, "takes_context", False) else []
    try:
        # A decorator may supply the arguments of the function that it wraps.
        signature(function, follow_wrapped=False).bind(*placeholder_args)
    except TypeError:
        return True
    except ValueError:
        # Some built-in functions have no signature.
        return False
    return False


def _run_or_enqueue(schedule_name: str, target_path: str, target: Any, run: raftkv.Run) -> object:
    """Execute one run of a schedule: call ``target`` if it is a function, or enqueue it if it is a task.

    ``run.enqueued`` records a task's dotted path and id as the run's result.
    """
    with recycle_connections():
        if not hasattr(target, "enqueue"):
            # The client rejects a result that shows that the function hasn't run, such as a generator.
            return target()
        if not run.manual and hasattr(backend := target.get_backend(), "enqueue_once"):
            # raftkv's task backend can deduplicate the task if this run is retried. Other backends can't.
            # A manual run is never retried, and its time would make the backend reject earlier due times.
            # One that repeats a due time must enqueue again, although the backend has seen that time.
            run.enqueued(target_path, backend.enqueue_once(target, schedule_name, run.due))
        else:
            run.enqueued(target_path, str(getattr(target.enqueue(), "id", "")))
    return None
