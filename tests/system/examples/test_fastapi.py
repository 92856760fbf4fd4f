"""Tests for the FastAPI example under uvicorn and nginx, while nodes and a worker are killed."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.client.recipes.base import build_recipe_prefix
from tests.support.examples.programs import EXAMPLES, ExampleSite, requires_program
from tools.harness.waiting import DEADLINE_S, until

pytestmark = pytest.mark.deep

QUOTA = 50
POLLING = r"\[(\d+)\] INFO Polling with token (\d+)"
CLEANING = r"Cleaning up for (\S+)"


def test_fastapi_example_passes_its_own_tests(tmp_path: Path) -> None:
    # A copy runs without this project's pytest settings, as it would for a user.
    for name in ("fastapi_app.py", "test_fastapi_app.py"):
        shutil.copy(EXAMPLES / name, tmp_path)
    subprocess.run([sys.executable, "-m", "pytest", "-p", "no:schemathesis"], cwd=tmp_path, check=True)


async def test_fastapi_example_fails_at_startup_if_its_schedule_cannot_start(site: ExampleSite) -> None:
    example = site.cluster.directory / "fastapi_app.py"
    example.write_text(example.read_text().replace("clean_up,", 'clean_up, timezone="Europe/Berln",'))
    uvicorn = site.start(f"uvicorn --port {site.app_port} fastapi_app:app")
    await until(lambda: uvicorn.process.poll() is not None, "uvicorn exits")
    assert "Application startup failed" in uvicorn.log
    assert "'Europe/Berln' is not a time zone" in uvicorn.log


@requires_program("nginx")
async def test_fastapi_example_enforces_request_quota_and_keeps_single_leader_despite_crashes(
    site: ExampleSite,
) -> None:
    # A worker that is silent for 5 s would be replaced, which can happen on a busy machine. But the limit
    # must be below the test's own: uvicorn 0.58 also waits that long for a worker that dies during a check.
    options = f"--workers 2 --no-access-log --timeout-worker-healthcheck {DEADLINE_S / 2:.0f}"
    uvicorn = site.start(f"uvicorn --port {site.app_port} {options} fastapi_app:app")
    await site.start_nginx()
    await uvicorn.wait_for_log(r"\[(\d+)\] INFO Settings", 2)
    await site.wait_until_serving("/", "hello")
    await uvicorn.wait_for_log(CLEANING)
    await until(lambda: len(uvicorn.find_in_log("startup complete")) == 2, "both workers serve")
    async with site.cluster.session.put(f"{site.url}/orders/7") as response:
        assert response.status == 202
    await until(lambda: site.client.get("invoices/7"), "the order has an invoice")

    # Each node, the leader first, dies in the middle of one customer's quota.
    leader = await site.cluster.leader()
    for customer, node in enumerate([leader, *site.cluster.others(leader)]):
        async with site.generate_traffic(*[f"/search?customer={customer}"] * 4) as statuses:
            await until(lambda: statuses.total() > 0, "the first response")
            node.kill()
            await site.client.put("config/greeting", f"without {node.name}")
            await until(lambda: statuses.total() > QUOTA + 10, "the quota is used up")
        assert statuses == {200: QUOTA, 429: statuses.total() - QUOTA}
        await uvicorn.wait_for_log(rf"\[(\d+)\] INFO Settings: .*'without {node.name}'", 2)
        assert await site.get("/") == (200, f'{{"greeting":"without {node.name}"}}')
        node.start()
        await site.cluster.until_caught_up(node)

    killed, _ = (await until(lambda: uvicorn.find_in_log(POLLING), "a leader"))[-1]
    os.kill(int(killed), signal.SIGKILL)
    elections = "feed", f"{build_recipe_prefix('schedules', 'clean-up')}leader"
    await site.expire_leases(int(killed), *[await site.client.leader(name) for name in elections])
    await until(lambda: uvicorn.find_in_log(POLLING)[-1][0] != killed, "another worker takes over")
    await uvicorn.wait_for_log(CLEANING, len(uvicorn.find_in_log(CLEANING)) + 1)
    await until(lambda: len(uvicorn.find_in_log("startup complete")) == 3, "the killed worker is replaced")
    await uvicorn.stop()

    terms = [(int(token), worker) for worker, token in uvicorn.find_in_log(POLLING)]
    assert terms == sorted(terms)  # no leader polled after its successor started
    assert len(set(terms)) == len(dict(terms))
    instants = uvicorn.find_in_log(CLEANING)
    assert instants == sorted(set(instants))
    assert len(uvicorn.find_in_log("Application shutdown complete")) == 2
    # the leader resigned at shutdown
    assert (await site.client.elections.info("feed")).holder is None
