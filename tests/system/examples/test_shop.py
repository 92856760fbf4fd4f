"""Tests for examples/shop.py on real nodes."""

import os
import runpy
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from uuid import uuid7

import pytest

from raftkv import Client, Item, OutOfBounds, RaftkvError
from raftkv.testing import LocalCluster
from tests.support.examples.programs import EXAMPLES
from tools.harness.waiting import DEADLINE_S, block_until

PROGRAM = EXAMPLES / "shop.py"
shop = SimpleNamespace(**runpy.run_path(str(PROGRAM)))
PRODUCT_IDS = ["cup", "kettle", "pan"]
CATEGORIES = ["garden", "kitchen", "sale"]


def test_program_reserves_only_what_is_in_stock(raftkv_client: Client, raftkv_endpoints: str) -> None:
    environment = {**os.environ, "RAFTKV_ENDPOINTS": raftkv_endpoints}
    output = subprocess.check_output([sys.executable, PROGRAM], env=environment, text=True)
    assert output.splitlines() == [
        "anna sees [Product(id='kettle', category='kitchen', cents=2900)]",
        "reserved: [True, False]",
        "unpaid: released",
    ]
    assert raftkv_client.get(shop.STOCK + "kettle").text == "3"


def test_older_class_keeps_the_field_that_a_migration_added(raftkv_client: Client) -> None:
    shop.save_product(raftkv_client, shop.Product("a", "sale", 1))
    raftkv_client.put(shop.PRODUCTS + "b", {"id": "b", "category": "sale", "cents": 1, "currency": "CHF"})
    shop.add_currency(raftkv_client)
    moved = [shop.Product(product_id, "sales", 2) for product_id in "ab"]
    for product in moved:
        shop.save_product(raftkv_client, product)
    assert [item.json()["currency"] for item in raftkv_client.scan(shop.PRODUCTS)] == ["EUR", "CHF"]
    assert (shop.browse(raftkv_client, "sale"), shop.browse(raftkv_client, "sales")) == ([], moved)


def test_newer_class_may_have_a_field_that_json_lacks(raftkv_client: Client) -> None:
    @dataclass
    class Product(shop.Product):
        added: date

    product = Product("a", "sale", 1, date(2030, 1, 2))
    shop.save_product(raftkv_client, product)
    assert raftkv_client.get(shop.PRODUCTS + "a").json(Product) == product


def test_order_keeps_the_field_that_a_newer_release_added(raftkv_client: Client) -> None:
    raftkv_client.increment(shop.STOCK + "cup", 2)
    paid, unpaid = shop.Order("1", "anna", "cup", 1), shop.Order("2", "anna", "cup", 1)
    for order, hold in ((paid, "1h"), (unpaid, "1ms")):
        assert shop.reserve(raftkv_client, order, hold)
        raftkv_client.update(order.key, lambda item: item.json() | {"gift": True})
    assert shop.pay(raftkv_client, paid)
    shop.settle(raftkv_client, raftkv_client.queue("sales").get())
    stored = [item.json() for item in raftkv_client.scan(shop.ORDERS)]
    assert [(order["state"], order.get("gift")) for order in stored] == [("paid", True), ("released", True)]


def test_pages_list_a_users_orders_newest_first(raftkv_client: Client) -> None:
    raftkv_client.increment(shop.STOCK + "cup", 4)
    first, other, second, third = orders = [
        shop.Order(uuid7().hex, user, "cup", 1) for user in ("ann", "anna", "ann", "ann")
    ]
    assert all(shop.reserve(raftkv_client, order) for order in orders)
    pages = [shop.newest_orders(raftkv_client, "ann", last, limit=2) for last in (None, second, first)]
    assert pages == [[third, second], [first], []]
    assert shop.newest_orders(raftkv_client, "anna") == [other]


def test_job_rewards_a_paid_order_and_releases_an_unpaid_one(raftkv_client: Client) -> None:
    raftkv_client.increment(shop.STOCK + "cup", 5)
    paid, unpaid = shop.Order("1", "anna", "cup", 2), shop.Order("2", "anna", "cup", 3)
    assert all(shop.reserve(raftkv_client, order, hold="1ms") for order in [paid, unpaid] * 2)
    assert shop.pay(raftkv_client, paid)
    queue = raftkv_client.queue("sales")
    for _ in range(2):
        shop.settle(raftkv_client, queue.get())
    assert (shop.pay(raftkv_client, paid), shop.pay(raftkv_client, unpaid)) == (True, False)
    counters = raftkv_client.get_many([shop.STOCK + "cup", shop.POINTS + "anna"])
    assert [item.text for item in counters.values()] == ["3", "2"]
    assert count_jobs(raftkv_client) == 0


def test_repeated_request_spends_points_once(raftkv_client: Client) -> None:
    with pytest.raises(OutOfBounds):
        shop.spend_points(raftkv_client, "anna", 30, "a")
    raftkv_client.increment(shop.POINTS + "anna", 100)
    for request_id in "aab":
        shop.spend_points(raftkv_client, "anna", 30, request_id)
    assert raftkv_client.get(shop.POINTS + "anna").text == "40"


def count_jobs(client: Client) -> int:
    stats = client.queue("sales").stats()
    return stats.waiting + stats.delayed + stats.running + stats.dead


def check_stock_and_index(client: Client, initial_stock: int) -> set[str]:
    """Check the state at one revision, and return the ids of its orders."""
    items = {item.key: item for item in client.scan()}

    def under(prefix: str) -> dict[str, Item]:
        return {key.removeprefix(prefix): item for key, item in items.items() if key.startswith(prefix)}

    sold = Counter()
    orders = [item.json(shop.Order) for item in under(shop.ORDERS).values()]
    for order in orders:
        sold[order.product] += 0 if order.state == "released" else order.count
    stock = {product_id: int(item.text) for product_id, item in under(shop.STOCK).items()}
    assert stock == {product_id: initial_stock - sold[product_id] for product_id in PRODUCT_IDS}
    assert min(stock.values()) >= 0
    products = [item.json() for item in under(shop.PRODUCTS).values()]
    assert set(under(shop.INDEX)) == {f"{product['category']}/{product['id']}" for product in products}
    return {order.id for order in orders}


@pytest.mark.deep
def test_stock_points_and_index_stay_right_through_leader_kills(tmp_path: Path) -> None:
    initial_stock = 1_000_000
    answers: dict[str, bool] = {}
    stop = threading.Event()

    def visit(client: Client, seed: int) -> None:
        rng = Random(seed)
        while not stop.is_set():
            product_id = rng.choice(PRODUCT_IDS)
            with suppress(RaftkvError):
                shop.save_product(client, shop.Product(product_id, rng.choice(CATEGORIES), 1))
            order = shop.Order(uuid7().hex, "anna", product_id, rng.choice([1, 2, 3, initial_stock + 1]))
            while order.id not in answers and not stop.is_set():
                with suppress(RaftkvError):
                    answers[order.id] = shop.reserve(client, order, hold="200ms")
                    if rng.random() < 0.5:
                        shop.pay(client, order)

    def wait_for_orders() -> None:
        goal = len(answers) + 40
        block_until(lambda: len(answers) >= goal or any(visitor.done() for visitor in visitors), "orders")

    with (
        LocalCluster(directory=tmp_path) as cluster,
        # Without idempotency keys, a kill leaves outcomes unknown, and the shop's own keys must prevent harm.
        cluster.client(idempotent=False) as without_retries,
        cluster.client(timeout=DEADLINE_S) as client,
        ThreadPoolExecutor() as pool,
    ):
        token = shop.log_in(client, "anna")
        for product_id in PRODUCT_IDS:
            client.increment(shop.STOCK + product_id, initial_stock)
        visitors = [pool.submit(visit, each, seed) for seed, each in enumerate([client, without_retries] * 2)]
        worker = pool.submit(client.queue("sales", max_attempts=100).work, partial(shop.settle, client))
        try:
            for _ in range(3):
                wait_for_orders()
                leader = cluster.leader()
                leader.kill()
                wait_for_orders()
                check_stock_and_index(client, initial_stock)
                leader.start()
                cluster.wait_ready()
            stop.set()
            for visitor in visitors:
                visitor.result()
            block_until(lambda: count_jobs(client) == 0, "the jobs")
        finally:
            stop.set()
            client.stop()
        worker.result()
        counts = Counter()
        for order in shop.newest_orders(client, "anna", limit=None):
            counts[order.state] += order.count
        assert counts.keys() == {"paid", "released"}
        assert client.get(shop.POINTS + "anna").json(int) == counts["paid"]
        orders = check_stock_and_index(client, initial_stock)
        assert set(answers.values()) == {True, False}
        assert {order_id: order_id in orders for order_id in answers} == answers
        assert (shop.current_user(client, token), shop.current_user(client, "other")) == ("anna", None)
