"""A Django project for the plug-in's tests. It runs in the test process and in subprocesses."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import django
from django.conf import settings

from tests.support.examples.programs import Program
from tools.harness.pages import ROOT
from tools.harness.waiting import DEADLINE_S

BACKEND = "raftkv.contrib.django.tasks.TaskBackend"
LONG_TIMEOUTS = {"TIMEOUT": DEADLINE_S, "RATE_LIMIT_TIMEOUT": DEADLINE_S}


def make_tasks_setting(**options: object) -> dict[str, Any]:
    """Build the ``TASKS`` setting. Leases never expire during a test, which revokes them instead."""
    options = {"TTL": "1h", "BACKOFF": 0} | options
    return {"default": {"BACKEND": BACKEND, "QUEUES": ["default", "{mail} ü"], "OPTIONS": options}}


SETTINGS: dict[str, Any] = {
    "INSTALLED_APPS": ["raftkv.contrib.django"],
    "DATABASES": {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    "LOGGING_CONFIG": None,
    "RAFTKV": LONG_TIMEOUTS,
    "TASKS": make_tasks_setting(),
}


def set_up() -> None:
    if not settings.configured:
        settings.configure(**SETTINGS)
        django.setup()


@contextmanager
def run_management_commands(directory: Path, *commands: str, **more: object) -> Iterator[list[Program]]:
    """Run each ``manage.py`` command in a subprocess, with the additional settings in ``more``."""
    lines = [f"{name} = {value!r}\n" for name, value in (SETTINGS | more).items()]
    (directory / "site_settings.py").write_text("".join(lines), encoding="utf-8")
    environment = {"PYTHONPATH": f"{directory}:{ROOT}", "DJANGO_SETTINGS_MODULE": "site_settings"}
    programs = []
    try:
        for number, command in enumerate(commands):
            log = directory / f"manage-{number}.log"
            programs.append(Program(f"{sys.executable} -u -m django {command}", log, environment))
        yield programs
    finally:
        for program in programs:
            program.kill()
            print(f"--- {program.command}\n{program.log[-3000:]}")
