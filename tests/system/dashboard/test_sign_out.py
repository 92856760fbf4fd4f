"""Tests that Sign out reaches the pages in a tab's history, with the browser's back/forward cache on."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, BrowserContext, Error

from raftkv.testing import LocalCluster
from tests.support.etcd.servers import GatewayClient
from tools.harness.browser import CHROMIUM, chromium
from tools.harness.waiting import block_until

pytestmark = pytest.mark.deep

TOKEN = "0123456789abcdef0123"
SECRET = "plum-pudding"
OPENED = "ui#keys?search=salary&key=salary"


class Tab:
    """Drives a tab by script, because Playwright's locators hang in a page from the back/forward cache."""

    def __init__(self, context: BrowserContext) -> None:
        self._devtools = context.new_cdp_session(context.new_page())

    def run(self, script: str) -> Any:
        response = self._devtools.send("Runtime.evaluate", {"expression": script, "returnByValue": True})
        return response["result"].get("value")

    def wait_for(self, script: str) -> None:
        def holds() -> bool:
            with suppress(Error):  # The page is being replaced.
                return self.run(script) is True
            return False

        block_until(holds, script)

    def wait_for_text(self, text: str) -> None:
        self.wait_for(f"document.body.innerText.includes({text!r})")

    def open(self, url: str) -> None:
        self._devtools.send("Page.navigate", {"url": url})
        self.wait_for(f"location.href === {url!r} && document.readyState === 'complete'")

    def go_back(self, steps: int = 1) -> None:
        history = self._devtools.send("Page.getNavigationHistory")
        entry = history["entries"][history["currentIndex"] - steps]
        self._devtools.send("Page.navigateToHistoryEntry", {"entryId": entry["id"]})
        self.wait_for(f"location.href.startsWith({entry['url'].partition('?')[0]!r})")

    def click(self, name: str) -> None:
        button = f"[...document.querySelectorAll('button')].find((button) => button.innerText === {name!r})"
        self.wait_for(f"({button}.click(), true)")

    def type(self, selector: str, text: str) -> None:
        self.wait_for(f"(document.querySelector({selector!r}).select(), true)")
        self._devtools.send("Input.insertText", {"text": text})

    def sign_in(self) -> None:
        self.type("[name=token]", TOKEN)
        self.click("Use token")
        self.wait_for_text("Sign out")

    def start_work(self, url: str) -> None:
        """Sign in, search, open a key, and type a new key in another history entry."""
        self.open(f"{url}/{OPENED}")
        self.sign_in()
        self.wait_for_text(SECRET)
        self.open(f"{url}/ui#keys?search=salary")
        self.type("textarea", "typed")
        self.run("window.isSamePage = true")

    def expect_no_trace(self) -> None:
        self.wait_for_text("This cluster requires credentials")
        assert self.run("[location.hash, sessionStorage.authorization]") == ["#keys", None]
        self.sign_in()
        for _ in range(2):
            self.wait_for("document.querySelector('textarea').value === ''")
            assert self.run("[location.hash, document.querySelector('[name=text]').value]") == ["#keys", ""]
            if self.run("navigation.canGoBack"):
                self.run("navigation.back().finished.then(() => (window.isBack = true))")
                self.wait_for("window.isBack")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("Chromium isn't installed")
    with chromium(has_back_forward_cache=True) as started:
        yield started


@pytest.fixture
def context(browser: Browser) -> Iterator[BrowserContext]:
    with browser.new_context() as created:
        yield created


def start_nodes(directory: Path, hosts: list[str]) -> Iterator[list[str]]:
    (directory / "token").write_text(TOKEN)
    cluster = LocalCluster(len(hosts), directory=directory, options=[f"--root-token-file={directory}/token"])
    urls = [f"http://{host}:{node.port}" for host, node in zip(hosts, cluster.nodes, strict=True)]
    for node, url in zip(cluster.nodes, urls, strict=True):
        node.options += (f"--advertise={url}",)
    with cluster:
        root = GatewayClient(cluster.nodes[0].port, f"Bearer {TOKEN}")
        assert root.send("/v1/kv/salary", SECRET, "PUT")[0] == 201
        yield urls


@pytest.fixture(scope="module")
def one_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    yield from start_nodes(tmp_path_factory.mktemp("nodes"), ["127.0.0.1"] * 2)


@pytest.fixture(scope="module")
def named_hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """Two nodes in one domain, and a third on another site. Chromium resolves these names itself."""
    hosts = ["n1.shop.localhost", "n2.shop.localhost", "other.localhost"]
    yield from start_nodes(tmp_path_factory.mktemp("nodes"), hosts)


def test_sign_out_clears_what_was_opened_and_typed(context: BrowserContext, one_host: list[str]) -> None:
    tab = Tab(context)
    tab.start_work(one_host[0])
    tab.click("Sign out")
    tab.expect_no_trace()


@pytest.mark.parametrize("node", [0, 1], ids=["same node", "another node"])
@pytest.mark.parametrize("signs_out", [True, False], ids=["signed out", "not signed out"])
def test_cached_page_stays_signed_in_only_without_a_sign_out(
    context: BrowserContext, one_host: list[str], node: int, signs_out: bool
) -> None:
    tab = Tab(context)
    tab.start_work(one_host[0])
    tab.open(f"{one_host[0].replace('127.0.0.1', 'localhost')}/livez")
    tab.open(f"{one_host[node]}/ui")
    if node:
        tab.sign_in()
    if signs_out:
        tab.click("Sign out")
    tab.go_back()
    tab.go_back()
    tab.wait_for("window.isSamePage")
    if signs_out:
        tab.expect_no_trace()
    else:
        assert tab.run("document.querySelector('textarea').value") == "typed"
        tab.go_back()
        tab.wait_for_text(SECRET)


@pytest.mark.parametrize("node", [1, 2], ids=["same domain", "another site"])
def test_sign_out_reaches_a_node_on_another_host(
    context: BrowserContext, named_hosts: list[str], node: int
) -> None:
    tab = Tab(context)
    tab.start_work(named_hosts[0])
    tab.open(f"{named_hosts[node]}/ui")
    tab.sign_in()
    tab.go_back()
    tab.wait_for_text(SECRET)
    tab.open(f"{named_hosts[node]}/ui")
    tab.click("Sign out")
    if node == 1:
        tab.run("window.name = ''")  # Other browsers don't pass it on.
    tab.go_back()
    tab.expect_no_trace()


def test_another_tab_stays_signed_in(context: BrowserContext, one_host: list[str]) -> None:
    other, tab = Tab(context), Tab(context)
    other.open(f"{one_host[0]}/{OPENED}")
    other.sign_in()
    tab.start_work(one_host[0])
    tab.click("Sign out")
    tab.wait_for_text("This cluster requires credentials")
    other.run("window.isSamePage = true, location.reload()")
    other.wait_for("!window.isSamePage")
    other.wait_for_text(SECRET)
