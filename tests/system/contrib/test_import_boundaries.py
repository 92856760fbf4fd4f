"""Tests that the contrib plugins are optional, and use only raftkv's public API."""

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftkv

CONTRIB = Path(raftkv.__file__).parent / "contrib"
PUBLIC = {*raftkv.__all__, "contrib", "settings", "testing"}

# Django's task backend must acknowledge a job whose result the store rejected, and cancel a coroutine that
# runs in a thread. No other program needs that, and the backend ships with the client, so these stay private.
EXCEPTIONS = {
    # Attributes of APScheduler's jobs, which a job store must set.
    "apscheduler.py": {"_jobstore_alias", "_scheduler"},
    "django/records.py": {"_ack_and_prefetch"},
    "django/tasks.py": {
        "_fail",
        "_ack_and_prefetch",
        "_inner",
        "_claimed",
        "raftkv.client.queues.claimed_job.were_ack_writes_rejected",
        "raftkv.client.queues.tracebacks.format_user_traceback",
        "raftkv.client.queues.worker_lease.get_worker_name",
    },
}


def test_importing_client_loads_no_contrib_plugin_or_framework() -> None:
    program = """if True:
        import sys
        import raftkv

        raftkv.Client(), raftkv.AsyncClient
        print(*sys.modules)
        """
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    modules = set(result.stdout.split())
    assert "raftkv.client" in modules
    assert not modules & {"raftkv.contrib", "apscheduler", "celery", "django", "kombu"}


def find_internal_names(tree: ast.Module) -> Iterator[str]:
    """Yield non-public raftkv names, and private attributes of clients, queues and jobs."""
    for node in ast.walk(tree):
        names = []
        match node:
            case ast.Import(aliases):
                names = [alias.name for alias in aliases]
            case ast.ImportFrom(module, aliases):
                names = [f"{module}.{alias.name}" for alias in aliases]
            case ast.Attribute(ast.Name("raftkv"), name):
                names = [f"raftkv.{name}"]
            case ast.Attribute(owner, name) if name.startswith("_") and not name.endswith("__"):
                if any(word in ast.unparse(owner) for word in ("client", "queue", "job")):
                    yield name
        yield from (name for name in names if name.startswith("raftkv.") and name.split(".")[1] not in PUBLIC)


def test_plugins_use_only_public_api_and_allowlisted_internals() -> None:
    paths = list(CONTRIB.rglob("*.py"))
    assert len(paths) > 2
    used = {
        path.relative_to(CONTRIB).as_posix(): set(find_internal_names(ast.parse(path.read_bytes())))
        for path in paths
    }
    assert {path: names for path, names in used.items() if names} == EXCEPTIONS


@pytest.mark.parametrize(
    "source",
    [
        "import raftkv.state_machine",
        "from raftkv import client",
        "from raftkv.client.schedules.clock import ClusterWallClock",
        "raftkv.base.durations",
        "self.client._clock",
        "job._ack_and_prefetch()",
    ],
)
def test_internal_name_check_detects_private_imports_and_attributes(source: str) -> None:
    assert list(find_internal_names(ast.parse(source)))
