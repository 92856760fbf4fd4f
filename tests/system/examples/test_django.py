"""Tests for the Django example under gunicorn and nginx, while nodes are killed."""

from itertools import accumulate

import pytest

from tests.support.examples.programs import ExampleSite, requires_program

pytestmark = [pytest.mark.deep, requires_program("nginx")]

WORKERS = 3  # more than the semaphore's limit


@pytest.mark.parametrize(
    "options",
    [
        pytest.param("--worker-class sync", id="sync"),
        pytest.param("--worker-class gthread --threads 4", id="gthread"),
        pytest.param("--worker-class gevent", id="gevent"),
        pytest.param("--preload", id="sync-preload"),
        pytest.param("--config python:gevent_preload", id="gevent-preload"),
    ],
)
async def test_django_example_keeps_serving_and_updating_settings_despite_node_crashes(
    site: ExampleSite, options: str
) -> None:
    # Otherwise gunicorn would replace a slow worker, and hide one that hangs at its exit.
    options += " --timeout 0 --graceful-timeout 3600"
    gunicorn = site.start(
        f"gunicorn --bind 127.0.0.1:{site.app_port} --workers {WORKERS} {options} django_app"
    )

    async def all_workers_get(greeting: str) -> None:
        await site.client.put("config/greeting", greeting)
        for worker in gunicorn.find_in_log(r"Booting worker with pid: (\d+)"):
            await gunicorn.wait_for_log(rf"\[{worker}\] INFO Settings: .*'{greeting}'")
        for _ in range(10):
            assert await site.get("/") == (200, f'{{"greeting": "{greeting}"}}')

    await site.start_nginx()
    await gunicorn.wait_for_log(r"Booting worker with pid: (\d+)", WORKERS)
    await all_workers_get("first")

    async with site.generate_traffic(*["/report"] * 6) as statuses:
        await site.kill_nodes(statuses.total, 8)
        await all_workers_get("second")
    assert set(statuses) == {200}
    assert (await site.client.get("reports/count")).text == str(statuses[200])
    holders = accumulate(1 if event == "begins" else -1 for event in gunicorn.find_in_log(r"Rendering (\w+)"))
    assert max(holders) == 2

    for node in site.cluster.nodes:
        node.kill()
    for _ in range(10):
        assert await site.get("/") == (200, '{"greeting": "second"}')
    for node in site.cluster.nodes:
        node.start()
    await site.cluster.leader()
    await all_workers_get("third")

    await gunicorn.stop()
    assert (
        len(gunicorn.find_in_log("Booting worker")) == len(gunicorn.find_in_log("Worker exiting")) == WORKERS
    )
