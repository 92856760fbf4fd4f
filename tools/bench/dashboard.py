"""Benchmark of the dashboard in a real browser. It also takes the documentation's screenshots.

Goals, on an idle machine: the page shows a leader crash within a second. Ten open pages cost each node under
2 % of a core, and closed pages cost nothing. Open pages don't reduce PUT throughput. In a run of 500
actions under Lessons, a step takes under 100 ms.
"""

import asyncio
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, median

import aiohttp
from playwright.sync_api import Browser, Locator, Page

from raftkv.sim.explain.runs import NEXT
from raftkv.testing import LocalCluster
from tools.bench.common.harness import (
    RunError,
    echo,
    make_parser,
    make_temp_directory,
    report_verdict,
    run_main,
)
from tools.bench.common.process_stats import cpu_seconds
from tools.bench.common.wrk import require_tools, run_wrk
from tools.harness.browser import (
    CHROMIUM,
    LAPTOP_WINDOW,
    chromium,
    click,
    expect_text,
    get_displayed_leader,
    playground,
)

DOCS = Path(__file__).parents[2] / "docs"
PAGES = 10
KILLS = 5
PAIRS = 15
POLL_S = 0.5  # as in model.js
SETTLE_S = 4  # time for all nodes to report a fault to the page
NOISE_PERCENT = 0.5
NOISE_RATIO = 0.95
UNTIL_SHOWN = """(name) => new Promise((resolve) => setInterval(
  () => document.querySelector(".node.unreachable .name")?.textContent === name && resolve(), 10))"""
# Two of five nodes are cut off, and campaign forever. Each step then waits through many heartbeats.
LONG_RUN = (
    *["write-n1"] * 10,
    *(f"cut-{one}-{other}" for one in ("n1", "n2", "n3") for other in ("n4", "n5")),
    *[NEXT] * 484,
)
TIME_STEP = """(name) => new Promise((resolve) => {
  const start = performance.now();
  const observer = new MutationObserver(() => resolve(performance.now() - start));
  observer.observe(document.querySelector(".step"), {subtree: true, characterData: true});
  [...document.querySelectorAll("button")].find((button) => button.textContent === name).click();
})"""


def measure_step_ms(browser: Browser, url: str) -> float:
    """Return the longest time from a click on Next or Back until the page has changed."""
    page = browser.new_page()
    page.goto(f"{url}#lessons?algorithm=raft&nodes=5&actions={'.'.join(LONG_RUN)}")
    expect_text(page, f"Step {len(LONG_RUN)}")
    times_ms: list[float] = [page.evaluate(TIME_STEP, name) for name in ["Next"] * 20 + ["Back"] * 40]
    page.close()
    return max(times_ms)


def open_dashboard(browser: Browser, cluster: LocalCluster) -> Page:
    page = browser.new_page()
    page.goto(f"{cluster.nodes[0].url}/ui")
    expect_text(page, "tolerates the loss of 1 node")
    return page


def measure_crash_display_delay(page: Page, cluster: LocalCluster) -> float:
    leader = cluster.leader()
    killed_s = time.monotonic()
    leader.kill()
    page.evaluate(UNTIL_SHOWN, leader.name)
    took_s = time.monotonic() - killed_s
    leader.start()
    expect_text(page, "tolerates the loss of 1 node")
    return took_s


def measure_cpu_percent(cluster: LocalCluster, seconds: int) -> list[float]:
    files = [Path(f"/proc/{node.pid}/stat") for node in cluster.nodes]
    time.sleep(2)
    before = list(map(cpu_seconds, files))
    time.sleep(seconds)
    return [(cpu_seconds(file) - used) / seconds * 100 for file, used in zip(files, before, strict=True)]


async def measure_put_ratio(cluster: LocalCluster, leader: str) -> float:
    """Return the PUT throughput with open pages, relative to the throughput without them.

    The pages' requests are simulated, because a browser would compete with the nodes for CPU.
    """

    async def poll(url: str) -> None:
        while True:
            async with http.get(f"{url}/v1/overview", raise_for_status=True) as response:
                await response.read()
            await asyncio.sleep(POLL_S)

    async def measure_throughput(pages: int) -> float:
        async with asyncio.TaskGroup() as group:
            polls = [group.create_task(poll(node.url)) for node in cluster.nodes * pages]
            run = await run_wrk(leader, ("raftkv", "put", "10000", "64"), 64, 2)
            for task in polls:
                task.cancel()
        return run.per_second

    async with aiohttp.ClientSession() as http:
        return median([await measure_throughput(PAGES) / await measure_throughput(0) for _ in range(PAIRS)])


def measure(cluster: LocalCluster, seconds: int) -> int:
    with chromium() as browser:
        with playground() as url:
            step_ms = measure_step_ms(browser, url)
        idle = measure_cpu_percent(cluster, seconds)
        pages = [open_dashboard(browser, cluster) for _ in range(PAGES)]
        with_open = max(
            now - before for now, before in zip(measure_cpu_percent(cluster, seconds), idle, strict=True)
        )
        for page in pages:
            page.close()
        with_closed = mean(measure_cpu_percent(cluster, seconds)) - mean(idle)
        page = open_dashboard(browser, cluster)
        shown_s = max(measure_crash_display_delay(page, cluster) for _ in range(KILLS))
    ratio = asyncio.run(measure_put_ratio(cluster, cluster.leader().url))
    results = {
        f"a step of a run with {len(LONG_RUN)} actions takes at most {step_ms:.0f} ms": step_ms < 100,
        f"the leader's death is shown after at most {shown_s:.2f} s": shown_s < 1,
        f"{PAGES} open pages cost a node at most {with_open:.2f} % of a core": with_open < 2,
        f"closed pages cost {with_closed:.2f} %": with_closed < NOISE_PERCENT,
        f"with {PAGES} pages, PUTs reach {ratio:.2f} times their speed": ratio >= NOISE_RATIO,
    }
    echo("\n".join(results))
    return report_verdict("dashboard", [text for text, is_met in results.items() if not is_met])


def screenshot_element(element: Locator, name: str) -> None:
    element.screenshot(path=DOCS / "images" / f"{name}.png")
    echo(f"Wrote docs/images/{name}.png")


def screenshot_page(page: Page, name: str, after_s: float = 1, *, is_whole: bool = True) -> None:
    time.sleep(after_s)
    page.evaluate("document.activeElement.blur()")
    page.screenshot(path=DOCS / "images" / f"{name}.png", full_page=is_whole)
    echo(f"Wrote docs/images/{name}.png")


def screenshot_history(browser: Browser, cluster: LocalCluster) -> None:
    """Take the screenshot for the documentation's home page."""
    with cluster.client() as client:
        client.put("shop/currency", "EUR")
        client.put("shop/database", "host=db1.internal pool=20")
        client.put("shop/workers", "16")
        client.put("shop/database", "host=db2.internal pool=20")
    page = browser.new_page(viewport={"width": 1100, "height": 400})
    page.goto(f"{cluster.nodes[0].url}/ui#keys?prefix=shop/&key=shop/database")
    expect_text(page, "Revert to revision")
    expect_text(page, "tolerates the loss of 1 node")
    screenshot_page(page, "keys")
    page.close()


def screenshot_playground(browser: Browser, url: str) -> None:
    page = browser.new_page(viewport={"width": 1280, "height": 400}, color_scheme="dark")
    node = page.request.get(url.replace("/ui", "/playground/state")).json()["nodes"][-1]["url"]
    light = browser.new_page(viewport={"width": 1280, "height": 400})
    light.goto(f"{node}/ui")
    page.goto(url)
    click(page, "Start writing")
    time.sleep(10)
    click(page, f"Kill {get_displayed_leader(page)}")
    screenshot_page(light, "dashboard", after_s=6)
    click(page, "Check for lost writes")
    screenshot_page(page, "playground")
    light.close()
    page.set_viewport_size(LAPTOP_WINDOW)
    click(page, "Stories")
    start_story(page, "A stale read and a linearizable one")
    advance_story(page, to_step=2)
    screenshot_page(page, "story", after_s=SETTLE_S, is_whole=False)
    page.close()


def screenshot_raft_tutorial(browser: Browser, url: str) -> None:
    """Take the screenshots for "Raft in ten minutes". Leaders vary, so that page doesn't name the nodes."""
    page = browser.new_page(viewport={"width": 1000, "height": 900})
    page.goto(url)
    click(page, "Stories")
    start_story(page, "An election")
    expect_text(page, "tolerates the loss of 1 node")
    screenshot_element(locate_card(page, "Cluster"), "raft-leader")

    advance_story(page, to_step=2)
    advance_story(page, to_step=3)
    expect_text(page, "The cluster has no node to spare")
    time.sleep(SETTLE_S)
    screenshot_element(locate_card(page, "Cluster"), "raft-election")
    screenshot_element(locate_card(page, "Timeline"), "raft-timeline")

    page.set_viewport_size(LAPTOP_WINDOW)
    click(page, "Lessons")
    click(page, "3. A partition")
    for text in ("This is the CAP theorem", "A second client"):
        click(page, "Next part")
        expect_text(page, text)
    click(page, "Next")
    screenshot_page(page, "lesson", is_whole=False)
    page.close()


def start_story(page: Page, title: str) -> None:
    click(page, f"Begin: {title}")
    expect_text(page, "Step 1")


def advance_story(page: Page, *, to_step: int) -> None:
    click(page, "Next")
    expect_text(page, f"Step {to_step}")


def locate_card(page: Page, title: str) -> Locator:
    return page.locator(f"section:has(> h2:text-is('{title}'))")


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser(
        "bench dashboard", "Measure how quickly the dashboard shows a failure, and what it costs."
    )
    parser.add_argument("--seconds", type=int, default=20, help="duration of each CPU measurement")
    parser.add_argument("--screenshots", action="store_true", help="update the screenshots in docs instead")
    options = parser.parse_args(arguments)
    if CHROMIUM is None:
        raise RunError("Chromium is not installed. Debian: apt install chromium")
    if options.screenshots:
        with chromium() as browser:
            with LocalCluster() as cluster:
                screenshot_history(browser, cluster)
            with playground() as url:
                screenshot_playground(browser, url)
            with playground() as url:
                screenshot_raft_tutorial(browser, url)
        return 0
    require_tools(wrk="wrk")
    directory = make_temp_directory(options.directory)
    try:
        with LocalCluster(directory=directory) as cluster:
            return measure(cluster, options.seconds)
    finally:
        shutil.rmtree(directory)


if __name__ == "__main__":
    run_main(main)
