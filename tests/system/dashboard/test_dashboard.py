"""Browser tests for the dashboard on real nodes: failover, keys, coordination, operations and sign-in."""

import posixpath
import re
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

import pytest
from playwright.sync_api import Page, Route, expect

from raftkv import __version__
from raftkv.launcher import PROGRAM
from raftkv.testing import LocalCluster
from tests.support.etcd.servers import GatewayClient
from tools.harness.browser import click, expect_text, find_node_row
from tools.harness.waiting import DEADLINE_S

pytestmark = pytest.mark.deep

Check = Callable[[], None]


@pytest.fixture
def single(tmp_path: Path) -> Iterator[LocalCluster]:
    """A single-node cluster, which doesn't have to wait for an election."""
    with LocalCluster(nodes=1, directory=tmp_path) as started:
        yield started


def press(page: Page, name: str) -> None:
    """Activate a link or button using only the keyboard."""
    expect_text(page, name)
    for _ in range(60):
        page.keyboard.press("Tab")
        if (
            page.evaluate("document.activeElement.matches('a, button') && document.activeElement.textContent")
            == name
        ):
            return page.keyboard.press("Enter")
    raise AssertionError(f"Tab doesn't reach {name}")


@pytest.mark.parametrize("path", ["ui", "ui/"])
def test_dashboard_behind_proxy_requests_only_urls_under_path_prefix(
    page: Page, tmp_path: Path, path: str
) -> None:
    prefix = "http://localhost:8999/tools/kv/"
    outside = []

    def forward(route: Route) -> None:
        if (url := route.request.url).startswith(prefix):
            inner = f"{cluster.nodes[0].url}/{url.removeprefix(prefix)}"
            response = route.fetch(url=inner, headers=route.request.headers | {"host": "localhost:8999"})
            assert response.ok, response.text()
            route.fulfill(response=response)
        else:
            outside.append(url)
            route.abort()

    with LocalCluster(nodes=1, directory=tmp_path) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        client.put("behind-the-proxy", "v")
        page.route("**/*", forward)
        page.goto(f"{prefix}{path}#keys")
        expect_text(page, "behind-the-proxy")
        page.unroute_all(behavior="ignoreErrors")
    assert not outside


def test_dashboard_fails_over_from_killed_node_and_reports_quorum_loss(
    page: Page, cluster: LocalCluster, check_access: Check
) -> None:
    old = cluster.leader()
    second, last = (node for node in cluster.nodes if node is not old)
    page.goto(f"http://localhost:{old.port}/ui")
    expect_text(page, "tolerates the loss of 1 node")
    GatewayClient(old.port).call("maintenance/alarm", action="ACTIVATE", alarm="NOSPACE")
    expect_text(page, "etcdctl alarm disarm")
    GatewayClient(old.port).call("maintenance/alarm", action="DEACTIVATE", alarm="NOSPACE")
    check_access()
    click(page, "Keys")
    click(page, "Watch all keys")
    expect_text(page, "Watching.")
    old.kill()
    with cluster.client(timeout=DEADLINE_S) as client:
        client.put("after", "the kill")
    expect_text(page, "after = the kill")
    expect_text(page, f"{old.name}, which served this page, doesn't respond")
    click(page, "Cluster")
    expect(find_node_row(page, old.name)).to_contain_text("stale")
    for text in (
        f"lost the link to {old.name}",
        f"{cluster.leader().name} is elected",
        "The cluster has no node to spare",
    ):
        expect_text(page, text)
    second.kill()
    expect_text(page, "No quorum: 1 of 3 nodes")
    expect_text(page, "Start or reconnect 1 of")
    check_access()
    click(page, "Keys")
    click(page, "after")
    expect_text(page, f"Stale: this data is from {last.name}")
    page.evaluate("location.hash = 'keys?key=missing'")
    expect_text(page, "lacks the key, but it may exist")
    last.kill()
    expect_text(page, "No node responds.")
    expect(page.get_by_role("link", name=f"127.0.0.1:{last.port}")).to_be_visible()
    click(page, "Watch all keys")
    expect_text(page, "Interrupted.")
    for node in cluster.nodes:
        node.start()
    expect_text(page, "3 of 3 nodes up")


def test_key_listing_is_retried_after_network_errors(page: Page, cluster: LocalCluster) -> None:
    page.route("**/v1/kv?*", lambda route: route.abort(), times=len(cluster.nodes))
    page.goto(f"{cluster.nodes[0].url}/ui#keys")
    expect_text(page, "There are no keys here")


def test_node_unreachable_from_browser_shows_status_reported_by_peer(
    page: Page, cluster: LocalCluster
) -> None:
    """This happens with kubectl port-forward."""
    page.route(lambda url: not url.startswith(cluster.nodes[0].url), lambda route: route.abort())
    page.goto(f"{cluster.nodes[0].url}/ui")
    expect_text(page, "3 of 3 nodes up")
    expect(find_node_row(page, "n3")).to_contain_text("reported by n1")
    expect(find_node_row(page, "n3")).to_contain_text(__version__)
    cluster.node("n3").pause()
    expect(find_node_row(page, "n3")).to_contain_text("unreachable")


def test_node_that_avoids_leadership_is_marked_and_healthy(page: Page, cluster: LocalCluster) -> None:
    node = cluster.node("n3")
    node.stop()
    node.options += ("--avoid-leadership",)
    node.start()
    # The mark must also arrive in a peer's report.
    page.route(lambda url: url.startswith(node.url), lambda route: route.abort())
    page.goto(f"{cluster.nodes[0].url}/ui")
    expect(find_node_row(page, "n3")).to_contain_text("avoids leadership")
    expect_text(page, "3 of 3 nodes up")
    expect(find_node_row(page, "n1")).not_to_contain_text("avoids leadership")


def test_credentials_are_not_sent_to_non_node_at_advertised_address(
    page: Page, cluster: LocalCluster
) -> None:
    """Through a tunnel, the address that a node advertises may belong to something else."""
    other = cluster.node("n3").url
    received = []

    def respond(route: Route) -> None:
        received.append(route.request.headers)
        route.fulfill(json={}, headers={"Access-Control-Allow-Origin": "*"})

    page.route(f"{other}/**", respond)
    page.add_init_script("sessionStorage.setItem('authorization', 'Bearer secret')")
    page.goto(f"{cluster.nodes[0].url}/ui")
    for _ in range(3):
        page.wait_for_event("response", lambda response: response.url.startswith(other))
    expect(find_node_row(page, "n3")).to_contain_text("reported by")
    assert received
    assert "secret" not in str(received)


def test_key_editor_shows_conflict_before_overwriting_concurrent_change(
    page: Page, single: LocalCluster, check_access: Check
) -> None:
    with single.client(timeout=DEADLINE_S) as client:
        client.put("app/config", '{"id":12345678901234567890,"workers":1}')
        client.put(b"app/\xff?", b"\0\1A")
        page.goto(f"{single.nodes[0].url}/ui")
        for name in ("Keys", "app/", "config"):
            press(page, name)
        expect_text(page, '"id": 12345678901234567890,')
        press(page, "Edit")
        page.keyboard.press("Control+A")
        page.keyboard.type("<b>mine</b> ä")
        click(page, "Cluster")
        expect_text(page, "Timeline")
        page.go_back()  # the draft and its base revision are preserved
        lease = int(GatewayClient(single.nodes[0].port).call("lease/grant", TTL=1000)["ID"])
        client.put(
            "app/config", '{"id":12345678901234567890,"workers":2}', lease=lease, content_type="text/x"
        )
        press(page, "Save")
        press(page, "Confirm")  # the invalid JSON warning
        expect(page.locator("[role=alert] ins")).to_have_text('+ "workers": 2')
        assert client.get("app/config").version == 2
        check_access()
        press(page, "Replace their change")
        press(page, "Confirm")  # the invalid JSON warning
        expect_text(page, "+ <b>mine</b> ä")  # in the key's history
        saved = client.get("app/config")
        assert (saved.text, saved.lease, saved.content_type) == ("<b>mine</b> ä", lease, "text/x")
        click(page, "All keys")
        expect_text(page, "Watch all keys")
        page.get_by_label("Search keys").fill("?")
        click(page, "Search")
        click(page, "app/\\xff?")
        expect_text(page, "00 01 41")
        for name in ("Delete", "Confirm"):
            press(page, name)
        expect_text(page, "Deleted.")
        assert client.get(b"app/\xff?") is None


@pytest.mark.parametrize(("key", "twin"), [("/config/db", "config/db"), ("..", "other")])
def test_delete_removes_only_selected_key_behind_path_normalizing_proxy(
    page: Page, single: LocalCluster, key: str, twin: str
) -> None:
    def normalize_path(route: Route) -> None:
        url = urlsplit(route.request.url)
        route.continue_(url=url._replace(path=posixpath.normpath(unquote(url.path))).geturl())

    with single.client(timeout=DEADLINE_S) as client:
        for stored_key in (key, twin):
            client.put(stored_key, f"the value of {stored_key}")
        page.route("**/v1/**", normalize_path)
        page.goto(f"{single.nodes[0].url}/ui#keys?key={quote(key, safe='')}")
        expect(page.get_by_role("group", name="Value")).to_contain_text(f"the value of {key}")
        for name in ("Delete", "Confirm"):
            press(page, name)
        expect_text(page, "Deleted.")
        page.unroute_all(behavior="ignoreErrors")
        assert [item.key for item in client.page().items] == [twin]


def test_saving_invalid_json_requires_confirmation_only_where_json_is_expected(
    page: Page, tmp_path: Path
) -> None:
    def save(key: str, text: str) -> None:
        page.goto(f"{cluster.nodes[0].url}/ui#keys?key={key}")
        expect(page.get_by_role("heading", name=key, exact=True)).to_be_visible()
        click(page, "Edit")
        page.get_by_role("textbox", name="Value").fill(text)
        click(page, "Save")

    with LocalCluster(nodes=1, directory=tmp_path) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        page.goto(f"{cluster.nodes[0].url}/ui#keys")
        page.get_by_label("Key", exact=True).fill("new")
        page.get_by_role("textbox", name="Value").fill('{"a": 1,}')
        click(page, "Create")
        expect_text(page, "Save invalid JSON?")
        click(page, "Go back")
        assert client.get("new") is None
        page.get_by_role("textbox", name="Value").fill('{"a": 1}')
        click(page, "Create")
        expect_text(page, "version 1")

        client.put("typed", "1", content_type="application/json")
        for key in ("new", "typed"):
            save(key, "one")
            expect_text(page, "Save invalid JSON?")
            assert client.get(key).version == 1
            click(page, "Confirm")
            expect_text(page, "Saved as revision")
            assert client.get(key).text == "one"
        for key, before in (("number", "1.5"), ("ini", "[section]")):
            client.put(key, before)
            save(key, "[other]")
            expect_text(page, "Saved as revision")


def test_coordination_page_shows_lock_waiter_becoming_holder(
    page: Page, single: LocalCluster, check_access: Check
) -> None:
    node = GatewayClient(single.nodes[0].port)
    node.call("/v1/services/web", id="web-1", address="10.0.0.1:80", ttl="1h")
    node.call("/v1/elections/boss", value="cleo", ttl="1h")
    leases = [node.call("/v1/leases", ttl="1h")["lease"] for _ in range(2)]
    node.call("/v1/locks/job", value="ada", lease=leases[1])
    page.goto(f"{node.url}/ui#coordination")
    queue = page.get_by_role("group", name="Lock queues").locator("tbody tr")
    with ThreadPoolExecutor() as threads:
        threads.submit(node.call, f"/v1/locks/job?wait={DEADLINE_S}s", value="bob", lease=leases[0])
        expect(queue).to_contain_text(["holderada", "waiting, no. 1bob"])
        for text in ("10.0.0.1:80", "leadercleo", "3,600 s"):
            expect_text(page, text)
        check_access()
        node.send(f"/v1/leases/{leases[1]}", method="DELETE")
        expect(queue).to_contain_text(["holderbob"])


def test_coordination_page_lists_lock_types_and_rate_limiter_usage(
    page: Page, single: LocalCluster, check_access: Check
) -> None:
    with (
        single.client(timeout=DEADLINE_S) as client,
        client.semaphore("pool", 3, ttl=3600),
        client.semaphore("pool", 3, ttl=3600),
        client.lock("job", ttl=3600),
    ):
        GatewayClient(single.nodes[0].port).call("/v1/locks/doc", shared=True, ttl="1h")
        for _ in range(2):
            client.rate_limiter("api", rate=5, per=3600).acquire()
        page.goto(f"{single.nodes[0].url}/ui#coordination")
        for name, texts in (
            (
                "Lock queues",
                ["docshared lockholder", "joblockholder", *["poolsemaphore, 2 of 3 taken"] * 2],
            ),
            ("Current windows", ["api3,600 s2"]),
        ):
            expect(page.get_by_role("group", name=name, exact=True).locator("tbody tr")).to_contain_text(
                texts
            )
        check_access()


# Returns the long numbers that wrap across lines, or overflow their card or scroll area.
FIND_CLIPPED_NUMBERS = r"""() => {
  const [walker, cut] = [document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), []];
  for (let node; (node = walker.nextNode()); )
    for (const { 0: digits, index } of node.data.matchAll(/\d{14,}/g)) {
      const range = new Range();
      range.setStart(node, index);
      range.setEnd(node, index + digits.length);
      const boxes = range.getClientRects();
      const frame = node.parentElement.closest(".scroll, section").getBoundingClientRect();
      if (boxes.length > 1 || boxes[0]?.right > frame.right + 1) cut.push(node.data);
    }
  return cut;
}"""


def test_long_revisions_and_lease_ids_are_not_wrapped_or_clipped(page: Page, single: LocalCluster) -> None:
    (node,) = single.nodes
    backup = single.directory / "backup.snap"
    subprocess.run([*PROGRAM, "backup", backup, "--endpoints", node.url], check=True)
    node.kill()
    node.data_dir = single.directory / "restored"
    node_options = ["--data-dir", str(node.data_dir), "--id", node.name, "--cluster", node.cluster]
    subprocess.run([*PROGRAM, "restore", backup, *node_options], check=True)
    single.start()
    server = GatewayClient(node.port)
    lease = 2**63 - 25
    server.call("lease/grant", TTL=3600, ID=str(lease))
    holder = {"value": "worker-17.eu-central-1.compute.internal, process 31337", "lease": lease}
    token = server.call("/v1/locks/nightly-report-of-all-customers", limit=3, **holder)["fencing_token"]
    server.call("/v1/elections/scheduler-of-the-billing-service", **holder)
    server.call("/v1/services/web", id="web-1", address="web-1.eu-central-1.compute.internal:80", ttl="1h")
    with single.client(timeout=DEADLINE_S) as client:
        client.put("leased", "old")
        revision = client.put("leased", "new", lease=lease).revision
    assert token > 10**13
    for view, texts in {
        "coordination": [f"31337{token}{lease}", f"{token + 1}{lease}", "web-1", "3,600 s"],
        f"coordination?lease={lease}": [f"Lease {lease}", "leased"],
        "keys?key=leased": [f"lease {lease}", f"Revision {revision}"],
        "cluster": ["Commit index"],
        "access": ["Users"],
        "operations": ["Download a backup"],
    }.items():
        page.goto(f"{node.url}/ui#{view}")
        for text in texts:
            expect_text(page, text)
        for width in (1280, 1000, 768, 360):
            page.set_viewport_size({"width": width, "height": 800})
            assert not page.evaluate(FIND_CLIPPED_NUMBERS), (view, width)
        assert not re.search("group|shard", page.inner_text("body"), re.IGNORECASE)


def test_backup_leader_transfer_and_membership_changes_run_after_confirmation(
    page: Page, cluster: LocalCluster, check_access: Check
) -> None:
    target = next(node.name for node in cluster.nodes if node is not cluster.leader())
    with cluster.client(timeout=DEADLINE_S) as client:
        for value in ("an old secret", "the current secret"):
            client.put("password", value)
    page.goto(f"{cluster.nodes[0].url}/ui#operations")
    click(page, "Remove")
    expect_text(page, "2 voters, of which 2 must be up")
    check_access()
    page.keyboard.press("Escape")
    page.get_by_label("New leader").select_option(target)
    member = page.get_by_role("combobox", name="Member")
    member.select_option("n3")
    page.get_by_label("Id", exact=True).fill("n4")
    page.get_by_label("Peer address").fill("127.0.0.1:1")
    with page.expect_download() as download:
        for name, text in (
            ("Download a backup", "Downloaded"),
            ("Transfer", f"{target} is the leader"),
            ("Add", "n4 was added"),
        ):
            click(page, name)
            click(page, "Confirm")
            expect_text(page, text)
    subprocess.run([*PROGRAM, "snapshot", "verify", download.value.path()], check=True)
    content = download.value.path().read_bytes()
    assert (b"an old secret" in content, b"the current secret" in content) == (False, True)
    expect(member).to_contain_text("n4")
    expect(member).to_have_value("n3")
    member.select_option("n4")
    for name in ("Remove", "Confirm"):
        click(page, name)
    expect_text(page, "n4 was removed")
    check_access()
    click(page, "Cluster")
    expect_text(page, f"transfers leadership to {target}")
    expect_text(page, "3 of 3 nodes up")
    click(page, "Operations")
    member.select_option("n1")  # the node that served the page
    for name in ("Remove", "Confirm"):
        click(page, name)
    expect(page).to_have_url(f"{cluster.node('n2').url}/ui")
    expect_text(page, "2 of 2 nodes up")


def test_signed_in_user_sees_only_permitted_keys_and_actions(
    page: Page, tmp_path: Path, check_access: Check
) -> None:
    (token := tmp_path / "token").write_text("0123456789abcdef0123")
    with LocalCluster(directory=tmp_path, options=[f"--root-token-file={token}"]) as cluster:
        root = GatewayClient(cluster.nodes[0].port, f"Bearer {token.read_text()}")
        role = {"permissions": [{"actions": ["read"], "prefix": "app/"}]}
        user = {"roles": ["app"], "password": "pässword:1"}
        for path, body in (
            ("roles/app", role),
            ("users/ada", user),
            ("kv/app/a", "visible"),
            ("kv/secret", ""),
        ):
            assert root.send(f"/v1/{path}", body, "PUT")[0] == 201
        page.goto(f"{root.url}/ui#keys")
        page.get_by_label("User").fill("ada")
        check_access()
        for password, text in (("wrong", "the password is wrong"), (user["password"], "app/")):
            page.get_by_label("Password").fill(password)
            click(page, "Sign in")
            expect_text(page, text)
        assert "secret" not in page.inner_text("body")
        cluster.nodes[0].kill()  # the user stays signed in
        for name in ("app/", "a"):
            click(page, name)
        expect(page.get_by_role("group", name="Value")).to_contain_text("visible")
        expect(page.locator(".list code")).to_contain_text(["visible"])
        expect(page.get_by_role("link", name="Undo changes")).to_have_count(0)
        expect(page.get_by_role("button", name="Edit")).to_have_count(0)
        click(page, "Operations")
        expect_text(page, "These need the permission admin, which ada doesn't have")
        click(page, "Access")
        expect_text(page, "This needs the permission admin")
        click(page, "Operations")
        click(page, "Sign out")
        page.get_by_label("Token").fill(token.read_text())
        click(page, "Use token")
        expect_text(page, "Transfer leadership")


def test_dashboard_shows_same_warnings_as_status_command(
    page: Page, tmp_path: Path, check_access: Check
) -> None:
    options = ["--quota-bytes=10000", "--slow-fsync=600s"]
    with LocalCluster(nodes=1, directory=tmp_path, options=options) as cluster:
        url = cluster.nodes[0].url
        page.goto(f"{url}/ui")
        expect(page.locator("#health .notice.good")).to_be_visible()
        with cluster.client(timeout=DEADLINE_S) as client:
            client.put("large", "v" * 9500)
        status = subprocess.run(
            [*PROGRAM, "status", "--endpoints", url], capture_output=True, text=True, check=True
        )
        assert "of its quota" in status.stderr
        summary, how_to_grow, *warnings = status.stderr.splitlines()
        assert summary.startswith("Leader n1")
        assert how_to_grow.startswith("To tolerate a failure")
        expect(page.locator("#health .notice.warn p")).to_have_text([f"{line}." for line in warnings])
        check_access()


def test_activity_page_shows_busiest_prefixes_and_clients(
    page: Page, single: LocalCluster, check_access: Check
) -> None:
    with single.client(timeout=DEADLINE_S) as client:
        for number in range(30):
            client.put(f"cache/<b>pages/{number}", "v")
    page.goto(f"{single.nodes[0].url}/ui#activity")
    expect(page.get_by_role("group", name="Busiest prefixes")).to_contain_text("cache/<b>pages/")
    expect(page.get_by_role("group", name="Busiest clients")).to_contain_text("127.0.0.1")
    expect_text(page, "Slow requests")
    check_access()
