"""A new Django project with tasks, raftkv and PostgreSQL."""

import json
import shutil
import sys
from pathlib import Path
from typing import Any

from tools.e2e.programs import Program, ProgramRunner

ROOT = Path(__file__).parents[2]
UV = sys.executable, "-m", "uv", "--quiet"
SETTINGS = """
DEBUG = False
ALLOWED_HOSTS = ["localhost"]
INSTALLED_APPS += ["raftkv.contrib.django"]
DATABASES = {{"default": {database!r}}}
RAFTKV = {{"ENDPOINTS": {endpoints!r}}}
TASKS = {{"default": {{"BACKEND": "raftkv.contrib.django.tasks.TaskBackend"}}}}
"""


class DjangoProject:
    """A project from ``startproject``, in its own virtual environment, without raftkv's server extra."""

    def __init__(self, programs: ProgramRunner, endpoints: str, database_port: int, tasks: Path) -> None:
        self._programs = programs
        self._python = str(programs.directory / "venv/bin/python")
        programs.run(*UV, "venv", "--python", sys.executable, "venv")
        self.install(f"--editable={ROOT}[django]", "psycopg==3.3.11")
        programs.run(self._python, "-m", "django", "startproject", "shop", ".")
        shutil.copy(tasks, programs.directory / "shop/tasks.py")
        database = {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": "127.0.0.1",
            "PORT": database_port,
            "NAME": "postgres",
            "USER": "postgres",
        }
        self.configure(SETTINGS.format(database=database, endpoints=endpoints))

    def configure(self, lines: str) -> None:
        with (self._programs.directory / "shop/settings.py").open("a") as settings:
            settings.write(lines)

    def install(self, *packages: str) -> None:
        options = f"--python={self._python}", f"--constraints={ROOT}/requirements.lock"
        self._programs.run(*UV, "pip", "install", *options, *packages)

    def manage(self, *arguments: str) -> str:
        """Run a ``manage.py`` command, and return its output."""
        return self._programs.run(self._python, "manage.py", *arguments)

    def start(self, name: str, *arguments: str) -> Program:
        """Start a ``manage.py`` command in the background, with a log called ``name``."""
        return self._programs.start(name, self._python, "manage.py", *arguments)

    def evaluate(self, expression: str) -> Any:
        """Evaluate an expression with the names of the tasks module. Its value must be JSON-serializable."""
        code = f"import json; from shop.tasks import *; print(json.dumps({expression}))"
        return json.loads(self.manage("shell", "-v0", "-c", code))
