"""Tests for examples/shop.py on real nodes."""

import os
import runpy
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from raftkv import Client, Item, RaftkvError
from raftkv.testing import LocalCluster
from tests.support.examples.programs import EXAMPLES
from tools.harness.waiting import DEADLINE_S, block_until

PROGRAM = EXAMPLES / "shop.py"
shop = SimpleNamespace(**runpy.run_path(str(PROGRAM)))
PRODUCT_IDS = ["cup", "kettle", "pan"]
CATEGORIES = ["garden", "kitchen", "sale"]


def test_program_sells_only_what_is_in_stock(raftkv_client: Client, raftkv_endpoints: str) -> None:
    environment = {**os.environ, "RAFTKV_ENDPOINTS": raftkv_endpoints}
    output = subprocess.check_output([sys.executable, PROGRAM], env=environment, text=True)
    assert output.splitlines() == [
        "anna sees [{'id': 'kettle', 'category': 'kitchen', 'cents': 2900}]",
        "bought: [True, False]",
    ]
    assert raftkv_client.get(shop.STOCK + "kettle").text == "1"


def test_pages_list_each_product_of_a_category_once(raftkv_client: Client) -> None:
    for product_id in "abcde":
        shop.save_product(raftkv_client, {"id": product_id, "category": "sale", "cents": 1})
    shop.save_product(raftkv_client, {"id": "b", "category": "sales", "cents": 1})
    pages = [shop.browse(raftkv_client, "sale", after, limit=2) for after in ("", "c", "e")]
    assert [[product["id"] for product in page] for page in pages] == [["a", "c"], ["d", "e"], []]


def check_stock_and_index(client: Client, initial_stock: int) -> set[str]:
    """Check the state at one revision, and return the ids of its orders."""
    items = {item.key: item for item in client.scan()}

    def under(prefix: str) -> dict[str, Item]:
        return {key.removeprefix(prefix): item for key, item in items.items() if key.startswith(prefix)}

    sold = Counter()
    for order in under(shop.ORDERS).values():
        sold[order.json()["product"]] += order.json()["count"]
    stock = {product_id: int(item.text) for product_id, item in under(shop.STOCK).items()}
    assert stock == {product_id: initial_stock - sold[product_id] for product_id in PRODUCT_IDS}
    assert min(stock.values()) >= 0
    products = [item.json() for item in under(shop.PRODUCTS).values()]
    assert set(under(shop.INDEX)) == {f"{product['category']}/{product['id']}" for product in products}
    return set(under(shop.ORDERS))


@pytest.mark.deep
def test_stock_and_index_stay_right_through_leader_kills(tmp_path: Path) -> None:
    initial_stock = 1_000_000
    answers: dict[str, bool] = {}
    stop = threading.Event()

    def visit(client: Client, seed: int) -> None:
        rng = Random(seed)
        while not stop.is_set():
            product_id = rng.choice(PRODUCT_IDS)
            with suppress(RaftkvError):
                shop.save_product(client, {"id": product_id, "category": rng.choice(CATEGORIES), "cents": 1})
            # Two large orders of a product fit into the stock, and the others are refused.
            order_id, count = f"{seed}-{len(answers)}", rng.choice([1, 2, 3, 400_000])
            while order_id not in answers and not stop.is_set():
                with suppress(RaftkvError):
                    answers[order_id] = shop.buy(client, order_id, product_id, count)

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
            shop.restock(client, product_id, initial_stock)
        visitors = [pool.submit(visit, each, seed) for seed, each in enumerate([client, without_retries] * 2)]
        try:
            for _ in range(3):
                wait_for_orders()
                leader = cluster.leader()
                leader.kill()
                wait_for_orders()
                check_stock_and_index(client, initial_stock)
                leader.start()
                cluster.wait_ready()
        finally:
            stop.set()
        for visitor in visitors:
            visitor.result()
        orders = check_stock_and_index(client, initial_stock)
        assert set(answers.values()) == {True, False}
        assert {order_id: order_id in orders for order_id in answers} == answers
        assert (shop.current_user(client, token), shop.current_user(client, "other")) == ("anna", None)
