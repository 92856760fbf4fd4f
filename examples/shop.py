"""A shop whose only database is raftkv. Start it with: python shop.py"""

import secrets
from typing import TypedDict

from raftkv import Client, Increment, OutOfBounds, Put, Transaction, absent

# Keys that change together share a {hash tag}, so that the shop also works in a sharded store.
STOCK, ORDERS = "{sales}/stock/", "{sales}/orders/"
PRODUCTS, INDEX = "{catalog}/products/", "{catalog}/by-category/"


def restock(client: Client, product_id: str, count: int) -> int:
    return client.increment(STOCK + product_id, count).value


def buy(client: Client, order_id: str, product_id: str, count: int) -> bool:
    """Return False if too few are in stock. Repeating an order buys nothing more."""
    if count < 1:
        raise ValueError("buy at least one")
    take = Increment(STOCK + product_id, -count, min=0)
    record = Put(ORDERS + order_id, {"product": product_id, "count": count})
    try:
        client.txn().when(absent(ORDERS + order_id)).then(take, record).commit()
    except OutOfBounds:
        return False
    return True


def log_in(client: Client, user: str) -> str:
    token = secrets.token_urlsafe()
    client.put(f"logins/{token}", user, ttl="30m")
    return token


def current_user(client: Client, token: str) -> str | None:
    """Return the token's user, who then stays logged in for another 30 minutes."""
    login = client.touch(f"logins/{token}")
    return login.text if login else None


class Product(TypedDict):
    id: str
    category: str  # without a slash
    cents: int


def save_product(client: Client, product: Product) -> None:
    def save(transaction: Transaction) -> None:
        if old := transaction.get(PRODUCTS + product["id"]):
            transaction.delete(f"{INDEX}{old.json()['category']}/{product['id']}")
        transaction.put(PRODUCTS + product["id"], product)
        transaction.put(f"{INDEX}{product['category']}/{product['id']}", product["id"])

    client.transact(save)


def browse(client: Client, category: str, after: str = "", limit: int = 20) -> list[Product]:
    """Return a page of products. For the next page, pass the id of the last one as ``after``."""
    prefix = f"{INDEX}{category}/"
    entries = client.scan(prefix, after=prefix + after, limit=limit)
    return [item.json() for item in client.get_many(PRODUCTS + entry.text for entry in entries).values()]


if __name__ == "__main__":
    with Client() as client:
        save_product(client, {"id": "kettle", "category": "kitchen", "cents": 2900})
        restock(client, "kettle", 3)
        print(current_user(client, log_in(client, "anna")), "sees", browse(client, "kitchen"))
        print("bought:", [buy(client, secrets.token_hex(8), "kettle", 2) for _ in range(2)])
