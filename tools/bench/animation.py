"""Record the README's animation: the dashboard of three real nodes, whose leader is killed and restarted.

It plays in real time. Captions replace the dashboard's header and summary. A client writes before each frame.
"""

import argparse
import io
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from PIL import Image
from playwright.sync_api import Page

from raftkv import Client
from raftkv.testing import LocalCluster
from tools.bench.common.harness import RunError, echo, run_main
from tools.harness.browser import CHROMIUM, chromium, expect_text
from tools.harness.pages import DOCS

GIF_PATH = DOCS / "images" / "failover.gif"
FRAME_S = 0.4
SCENE_S = 5
HEALTHY = "tolerates the loss of 1 node"
DEGRADED = "The cluster has no node to spare"

# These rules leave only the cluster and its log, and make room for the caption.
STYLE = """
#health, header > *, .legend, .log-legend > :nth-child(n + 4), #view > section { display: none !important }
#view > .columns ~ .columns, section:has(.timeline) { display: none }
.log-row { padding-block: 0.5rem }
.log-entries { height: 2.2rem }
header::before { content: attr(title); font-size: 22px; font-weight: bold }
* { transition: none !important }
"""


@dataclass(frozen=True)
class Frame:
    png: bytes
    duration_ms: int


def record_scene(page: Page, client: Client, caption: str, until: str) -> Iterator[Frame]:
    """Record for ``SCENE_S``, and check that the dashboard's summary then contains ``until``."""
    page.locator("header").evaluate("(header, text) => header.title = text", caption)
    end_s = time.monotonic() + SCENE_S
    while (start_s := time.monotonic()) < end_s:
        client.put("hello", "world")
        png = page.screenshot()
        time.sleep(max(0, start_s + FRAME_S - time.monotonic()))
        yield Frame(png, round((time.monotonic() - start_s) * 1000))
    if until not in str(page.text_content("#health")):
        raise RunError(f"The dashboard didn't say {until!r} within {SCENE_S} s. Record on a quieter machine.")


def record_failover(page: Page, cluster: LocalCluster) -> Iterator[Frame]:
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node.name != leader.name)
    page.goto(f"{follower.url}/ui")
    expect_text(page, HEALTHY)

    # Until the page has connected to each node, it doesn't know the terms of that node's entries.
    page.wait_for_function("() => !document.querySelector('.log-row .term-unknown')")
    page.add_style_tag(content=STYLE)
    with cluster.client() as client:
        yield from record_scene(page, client, f"1. {leader.name} is the leader. A client writes.", HEALTHY)
        leader.kill()
        caption = f"2. kill -9 {leader.name}: the others elect a leader, and writes continue."
        yield from record_scene(page, client, caption, DEGRADED)
        leader.start()
        yield from record_scene(page, client, f"3. {leader.name} restarts, and catches up.", HEALTHY)


def save_gif(frames: Sequence[Frame]) -> None:
    """Write the GIF. Its frames share one palette, so that each stores only the pixels that change."""
    images = [Image.open(io.BytesIO(frame.png)).convert("RGB") for frame in frames]

    # No single frame has the colors of all terms, so take the palette from a strip of all frames.
    width, height = images[0].size
    strip = Image.new("RGB", (width, height * len(images)))
    for position, image in enumerate(images):
        strip.paste(image, (0, height * position))
    palette = strip.quantize(128, Image.Quantize.MAXCOVERAGE)
    first, *others = (image.quantize(palette=palette, dither=Image.Dither.NONE) for image in images)
    durations_ms = [frame.duration_ms for frame in frames]
    first.save(GIF_PATH, save_all=True, append_images=others, duration=durations_ms, loop=0, optimize=True)
    echo(f"Wrote {GIF_PATH}: {sum(durations_ms) / 1000:.0f} s, {GIF_PATH.stat().st_size // 1024} KiB")


def main(arguments: Sequence[str] | None) -> int:
    argparse.ArgumentParser(prog="bench animation", description=__doc__).parse_args(arguments)
    if CHROMIUM is None:
        raise RunError("Chromium is not installed. Debian: apt install chromium")
    with chromium() as browser, LocalCluster() as cluster:
        page = browser.new_page(viewport={"width": 1000, "height": 500}, bypass_csp=True)
        frames = list(record_failover(page, cluster))
    save_gif(frames)
    return 0


if __name__ == "__main__":
    run_main(main)
