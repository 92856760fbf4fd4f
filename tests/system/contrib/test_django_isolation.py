"""Tests that a Django project's tests are isolated from its real cluster, and other processes aren't."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import pytest

import raftkv
from raftkv.launcher import is_port_free
from raftkv.testing import LocalCluster
from tests.support.django_site import LONG_TIMEOUTS, SETTINGS
from tools.harness.waiting import DEADLINE_S, block_until

RUNNER = "raftkv.contrib.django.testing.TestRunner"

MANAGE = """
import multiprocessing, os
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    multiprocessing.set_start_method(os.environ.get("START_METHOD"))
    execute_from_command_line()
"""

APP = """
from django.core.management import call_command
from django.http import HttpResponse
from django.tasks import task
from django.test import RequestFactory
from raftkv.contrib.django import client, rate_limit
from raftkv.contrib.django.conf import add_namespace

@task
def noop():
    pass

def use_empty_namespace():
    view = rate_limit(1, "1h", name="page")(lambda request: HttpResponse())
    assert [view(RequestFactory().get("/")).status_code for _ in range(2)] == [200, 429]
    assert client.queue(add_namespace("default")).stats().waiting == 0
    result = noop.enqueue()
    call_command("raftkv_worker", "--until-empty")
    assert noop.get_result(result.id).status == "SUCCESSFUL"
    client.queue(add_namespace("default")).put("leftover")
"""

TESTS = """
from django.test import SimpleTestCase
from app import use_empty_namespace

class Tests(SimpleTestCase):
    def test_with_raftkv(self):
        use_empty_namespace()

    def test_without_raftkv(self):
        pass
"""

PARALLEL_TESTS = """
import subprocess, sys, time
from django.test import SimpleTestCase
from app import client, add_namespace, use_empty_namespace

class First(SimpleTestCase):
    def test(self):
        # Each test waits for the other, so they run in different processes.
        client.increment("started")
        while client.get("started").text != "2":
            time.sleep(0.05)
        use_empty_namespace()
        code = "from app import *; print(client.endpoints, add_namespace('q'))"
        child = subprocess.check_output([sys.executable, "-c", code], text=True)
        assert child.strip() == f"{client.endpoints} {add_namespace('q')}"

class Second(First):
    pass
"""

EARLY_VIEW_TESTS = """
import raftkv
from django.test import SimpleTestCase
from early import eager, lazy

class Tests(SimpleTestCase):
    def test(self):
        assert len(lazy) == 0
        with self.assertRaisesMessage(raftkv.Unreachable, "SimpleLazyObject"):
            eager.start(timeout=1)
"""

KILLED_TESTS = """
import os, pathlib, signal

pathlib.Path("port").write_text(os.environ["RAFTKV_ENDPOINTS"].rpartition(":")[2])
os.kill(os.getpid(), signal.SIGKILL)
"""

EARLY_VIEWS = """
from django.utils.functional import SimpleLazyObject
from raftkv.contrib.django import client

eager = client.view("config/")
lazy = SimpleLazyObject(lambda: client.view("config/"))
"""


@dataclass
class Project:
    directory: Path
    real: raftkv.Client

    def write(self, tests: str, *, allow_in_tests: bool = False, **settings: object) -> None:
        options = LONG_TIMEOUTS | {"ENDPOINTS": self.real.endpoints}
        if allow_in_tests:
            options["ALLOW_IN_TESTS"] = True
        settings = SETTINGS | {"RAFTKV": options} | settings
        source = "".join(f"{name} = {value!r}\n" for name, value in settings.items())
        for name, text in {"manage": MANAGE, "app": APP, "test_app": tests, "site_settings": source}.items():
            (self.directory / f"{name}.py").write_text(text, encoding="utf-8")

    def python(self, *arguments: str, status: int = 0, **environment: str) -> str:
        process = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.directory,
            env=os.environ | {"DJANGO_SETTINGS_MODULE": "site_settings"} | environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=2 * DEADLINE_S,
            check=False,
        )
        assert process.returncode == status, process.stdout
        return process.stdout

    def run_isolated(self, *arguments: str, status: int = 0, **environment: str) -> str:
        """Run Python, and check that the real cluster is unchanged."""
        revision = self.real.put("config/real", "value").revision
        output = self.python(*arguments, status=status, **environment)
        assert self.real.read("config/real").revision == revision
        return output


@pytest.fixture(scope="module")
def raftkv_cluster() -> Iterator[LocalCluster]:
    with LocalCluster(1) as cluster:
        yield cluster


@pytest.fixture
def project(tmp_path: Path, raftkv_client: raftkv.Client) -> Project:
    return Project(tmp_path, raftkv_client)


def test_django_test_runner_starts_each_run_with_empty_store(project: Project) -> None:
    project.write(TESTS, TEST_RUNNER=RUNNER)
    for _ in range(2):
        assert "Ran 2 tests" in project.run_isolated("manage.py", "test")


@pytest.mark.deep
def test_killed_test_runner_leaves_no_node_process_or_data_directory(project: Project) -> None:
    project.write(KILLED_TESTS, TEST_RUNNER=RUNNER)
    project.run_isolated("manage.py", "test", status=-signal.SIGKILL, TMPDIR=str(project.directory))
    port = int((project.directory / "port").read_text())
    assert not list(project.directory.glob("raftkv-*/n1"))
    block_until(lambda: is_port_free(port), "the node to exit")


@pytest.mark.deep
@pytest.mark.parametrize("method", ["fork", "forkserver" if find_spec("django.tasks") else "spawn"])
def test_parallel_test_processes_have_separate_namespaces(project: Project, method: str) -> None:
    project.write(PARALLEL_TESTS, TEST_RUNNER=RUNNER)
    assert "Ran 2 tests" in project.run_isolated("manage.py", "test", "--parallel=2", START_METHOD=method)


@pytest.mark.deep
def test_key_view_created_during_app_loading_cannot_reach_real_cluster(project: Project) -> None:
    project.write(EARLY_VIEW_TESTS, TEST_RUNNER=RUNNER, INSTALLED_APPS=["early"])
    (project.directory / "early.py").write_text(EARLY_VIEWS)
    assert "Ran 1 test" in project.run_isolated("manage.py", "test")


def test_default_runner_fails_only_tests_that_use_raftkv(project: Project) -> None:
    project.write(TESTS)
    output = project.run_isolated("manage.py", "test", status=1)
    assert RUNNER in output
    assert "Ran 2 tests" in output
    assert "errors=1" in output


def test_allow_in_tests_option_lets_tests_write_to_configured_cluster(project: Project) -> None:
    project.write(TESTS, allow_in_tests=True)
    project.python("manage.py", "test")
    assert project.real.queue("django.default").stats().waiting == 1


def test_production_process_importing_test_utilities_uses_real_cluster(project: Project) -> None:
    project.write(TESTS, TEST_RUNNER=RUNNER)
    code = """
import app, django, pytest, raftkv.contrib.django.testing
from django.core.mail.backends.locmem import EmailBackend
from django.test import override_settings

django.setup()
EmailBackend()
with override_settings(ALLOWED_HOSTS=["testserver"]):
    app.use_empty_namespace()
"""
    project.python("-c", code, "test", DJANGO_RAFTKV_TEST_WORKER="1")
    assert project.real.queue("django.default").stats().waiting == 1


# Only ``scripts/e2e versions django`` installs pytest-django, and the other runs allow no skips.
if find_spec("pytest_django"):

    def test_raftkv_use_under_pytest_django_fails_unless_isolation_is_enabled(project: Project) -> None:
        project.write(TESTS, TEST_RUNNER=RUNNER)
        output = project.run_isolated("-m", "pytest", status=1)
        assert "raftkv_isolation = session" in output
        assert "1 failed, 1 passed" in output
        (project.directory / "pytest.ini").write_text("[pytest]\nraftkv_isolation=session\nraftkv_nodes=1\n")
        assert "2 passed" in project.run_isolated("-m", "pytest")
