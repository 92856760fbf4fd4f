"""Stop PostgreSQL for 10 s while a new Django project runs 300 tasks, then recover as an operator would.

The worker must log the failures, and an alert must fire on the nodes' metrics. In Chromium, the test reads a
traceback and retries all failed tasks. In a second round, automatic retries replace the manual recovery.
"""

import asyncio
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from raftkv.testing import LocalCluster
from tools.bench.common.harness import (
    RunError,
    echo,
    make_parser,
    make_temp_directory,
    report_verdict,
    run_main,
)
from tools.e2e.django_project import DjangoProject
from tools.e2e.postgres import Postgres
from tools.e2e.programs import ProgramRunner
from tools.harness.browser import CHROMIUM, chromium, click, expect_text
from tools.harness.prometheus import FakePrometheus
from tools.harness.waiting import DEADLINE_S, block_until

TASKS_MODULE = Path(__file__).parent / "clients/invoice_tasks.py"
TASKS = 300
OUTAGE_S = 10
QUEUE = "django.default"

# Long enough that the browser's CPU load causes no elections, which would fire other alerts.
LONG_ELECTION_TIMEOUTS = ("--election-timeout-min=2s", "--election-timeout-max=3s")

WITH_RETRIES = 'TASKS["default"]["OPTIONS"] = {"RETRY": True}\n'


class FailedTasksScenario:
    """Runs the manual-retry and automatic-retry rounds on the same cluster and project."""

    def __init__(self, programs: ProgramRunner, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._queue = programs.enter_context(cluster.client(timeout=DEADLINE_S)).queue(QUEUE)
        self._database = Postgres(programs)
        self._database.query("CREATE TABLE sent (number integer PRIMARY KEY, address text)")
        endpoints = ",".join(node.url for node in cluster.nodes)
        self._project = DjangoProject(programs, endpoints, self._database.port, TASKS_MODULE)
        self._prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, "raftkv"))

    def run(self, screenshot_dir: Path) -> None:
        self._check_alerts()
        with self._outage("manual-retries") as ids:
            failed = self._queue.stats().dead
            assert 0 < failed < TASKS, f"{failed} of {TASKS} tasks are dead letters"
            self._check_statuses(ids, FAILED=failed, SUCCESSFUL=TASKS - failed)
            self._check_alerts(RaftkvDeadLetters=1)
            repair_in_browser(self._cluster.nodes[0].url, failed, screenshot_dir)
        self._project.configure(WITH_RETRIES)
        with self._outage("automatic-retries"):
            assert not self._queue.stats().dead, "tasks were given up in spite of retries"

    @contextmanager
    def _outage(self, name: str) -> Iterator[list[str]]:
        """Run tasks through an outage and yield their IDs. After the block, all of them must succeed."""
        echo(f"{name}: PostgreSQL stops for {OUTAGE_S} s")
        self._database.query("TRUNCATE sent")
        ids = self._project.evaluate(
            f"[send_invoice.enqueue(n, to=f'user{{n}}@example.com').id for n in range({TASKS})]"
        )
        worker = self._project.start(name, "raftkv_worker", "--concurrency=4")
        block_until(lambda: self._count_sent_invoices() >= 10, "the first tasks")
        self._database.stop()
        time.sleep(OUTAGE_S)
        self._database.start()
        block_until(self._is_idle, "the end of the backlog")
        for text in ("Traceback", "in send_invoice", "OperationalError"):
            assert text in worker.output(), f"the worker hasn't printed {text!r}"
        yield ids
        block_until(self._is_idle, "the end of the retries")
        self._check_statuses(ids, SUCCESSFUL=TASKS)
        assert self._count_sent_invoices() == TASKS, "the database lacks invoices"
        self._check_alerts()
        worker.process.terminate()
        assert worker.process.wait(DEADLINE_S) == 0, worker.output()

    def _count_sent_invoices(self) -> int:
        return int(self._database.query("SELECT count(*) FROM sent"))

    def _is_idle(self) -> bool:
        stats = self._queue.stats()
        return not (stats.waiting or stats.delayed or stats.running)

    def _check_statuses(self, ids: list[str], **expected: int) -> None:
        statuses = Counter(
            self._project.evaluate(f"[send_invoice.get_result(each).status for each in {ids}]")
        )
        assert statuses == expected, f"Django reports {statuses}, instead of {expected}"
        echo(f"  tasks: {expected}")

    def _check_alerts(self, **warnings: int) -> None:
        """Check that exactly these alerts fire if the metrics keep their current values."""
        asyncio.run(self._prometheus.scrape())
        self._prometheus.hold(minutes=6)
        self._prometheus.expect(warning=warnings)
        self._prometheus.check(self._cluster.directory)
        echo(f"  alerts: {', '.join(warnings) or 'none'}")


def repair_in_browser(url: str, failed: int, screenshot_dir: Path) -> None:
    def take_screenshots(name: str) -> None:
        page.mouse.move(0, 0)  # A hovered tab looks like the selected one.
        for suffix, width, height in (("-narrow", 360, 1100), ("", 1280, 700)):
            page.set_viewport_size({"width": width, "height": height})
            page.screenshot(path=screenshot_dir / f"{name}{suffix}.png")
            assert page.evaluate("document.documentElement.scrollWidth") <= width, f"{name} is too wide"

    with chromium() as browser:
        page = browser.new_page()
        page.set_default_timeout(DEADLINE_S * 1000)
        page.goto(f"{url}/ui")
        page.locator("header").get_by_role("link", name="Jobs").click()
        click(page, f"{failed} failed in {QUEUE}")
        expect_text(page, "@example.com")
        take_screenshots("jobs")
        page.get_by_role("link", name="shop.tasks.send_invoice").first.click()
        expect_text(page, "in send_invoice")
        expect_text(page, "django.db.utils.OperationalError")
        take_screenshots("job")
        click(page, QUEUE)
        click(page, "Retry all")
        click(page, "Confirm")
        expect_text(page, f"Retried {failed} of {failed} jobs.")


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e failed-tasks", "Stop PostgreSQL while Django tasks run, then retry them.")
    parser.add_argument("--screenshots", type=Path, metavar="DIR", help="save dashboard screenshots here")
    options = parser.parse_args(arguments)
    if CHROMIUM is None or shutil.which("promtool") is None:
        raise RunError("Chromium or promtool isn't installed. Debian: apt install chromium prometheus")
    directory = make_temp_directory(options.directory)
    try:
        with (
            LocalCluster(directory=directory, options=LONG_ELECTION_TIMEOUTS) as cluster,
            ProgramRunner(directory) as programs,
        ):
            FailedTasksScenario(programs, cluster).run(options.screenshots or directory)
    except AssertionError as error:
        return report_verdict("failed-tasks", [str(error)], [directory])
    shutil.rmtree(directory)
    return report_verdict("failed-tasks", [])


if __name__ == "__main__":
    run_main(main)
