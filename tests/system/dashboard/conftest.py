"""Dashboard fixtures: a page that fails on JavaScript errors, an accessibility check, and a cluster."""

import shutil
import subprocess
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, Route

from raftkv import Client, Permission, dashboard
from raftkv.testing import LocalCluster
from tools.harness.browser import CHROMIUM, chromium, sign_in
from tools.harness.waiting import DEADLINE_S

AXE = "axe-core@4.14.2"
ROOT_TOKEN = "0123456789abcdef0123"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("Chromium isn't installed")
    with chromium() as started:
        yield started


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    errors: list[object] = []
    with browser.new_context() as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error.stack))
        yield page
    assert not errors


@pytest.fixture
def empty_page(page: Page) -> None:
    """Open an empty page that can import the dashboard's modules, without any node."""

    def serve(route: Route) -> None:
        name = route.request.url.rpartition("/")[2]
        headers, body = dashboard.get_static_file(name) or ({"Content-Type": "text/html"}, b"<p>")
        route.fulfill(headers=headers, body=body)

    page.route("**/*", serve)
    page.goto("http://localhost:8999/")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    # the browser competes for CPU
    steady = ["--election-timeout-min=2s", "--election-timeout-max=3s"]
    with LocalCluster(directory=tmp_path, options=steady) as started:
        yield started


@pytest.fixture
def visited(page: Page, tmp_path: Path) -> Iterator[Client]:
    """A client of a single node, whose dashboard the page shows."""
    with LocalCluster(1, directory=tmp_path) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        page.goto(f"{cluster.nodes[0].url}/ui")
        yield client


@pytest.fixture
def root(tmp_path: Path) -> Iterator[Client]:
    """An administrator's client of a single node that requires credentials."""
    (tmp_path / "token").write_text(ROOT_TOKEN)
    with (
        LocalCluster(1, directory=tmp_path, options=[f"--root-token-file={tmp_path / 'token'}"]) as cluster,
        cluster.client(token=ROOT_TOKEN, timeout=DEADLINE_S) as client,
    ):
        yield client


@pytest.fixture
def visit_as(page: Page, root: Client) -> Callable[..., None]:
    """Return a function that opens a view as a user with some permissions, or else as an administrator."""

    def visit(view: str, *permissions: Permission) -> None:
        root.roles.set("ada", permissions or [Permission(("admin",))])
        root.users.set("ada", roles=["ada"])
        page.goto(f"{root.endpoints[0]}/ui#{view}")
        sign_in(page, root.tokens.create("ada").token)

    return visit


@pytest.fixture(scope="session")
def axe(tmp_path_factory: pytest.TempPathFactory) -> str:
    if shutil.which("npm") is None:
        pytest.skip("npm isn't installed, which fetches axe-core")
    directory = tmp_path_factory.mktemp("axe")
    subprocess.run(["npm", "pack", "--silent", "--prefer-offline", AXE], cwd=directory, check=True)
    with tarfile.open(next(directory.glob("*.tgz"))) as package:
        return package.extractfile("package/axe.min.js").read().decode()


@pytest.fixture
def check_access(page: Page, axe: str) -> Callable[[], None]:
    """Return a check for axe-core violations and horizontal overflow, on a dark phone and a light desktop."""

    def check() -> None:
        if page.evaluate("typeof axe") == "undefined":
            page.evaluate(axe)
        for scheme, width in (("dark", 360), ("light", 1280)):
            page.emulate_media(color_scheme=scheme)
            page.set_viewport_size({"width": width, "height": 800})
            search = "axe.run({resultTypes: ['violations']}).then((result) => result.violations)"
            violations = page.evaluate(search) and page.evaluate(search)  # the page may change mid-scan
            assert not [(violation["id"], violation["nodes"][0]["html"]) for violation in violations]
            assert page.evaluate("document.documentElement.scrollWidth") <= width
            assert not page.locator(".scroll:has(table)").evaluate_all(
                "(areas) => areas.filter((area) => area.scrollWidth > area.clientWidth && innerWidth < 400)"
                ".map((area) => area.ariaLabel)"
            ), "a table is clipped on a phone"

    return check
