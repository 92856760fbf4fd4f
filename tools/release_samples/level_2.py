"""The writes of a sample with the commands, results and keys that came with feature level 2."""

from raftkv import Client, Get, Increment, Put, Txn, TxnResult, Value

# The sample's export has a date of expiry, which must stay in the future.
TTL_S = 30_000 * 86_400
ERASED_VALUE = b"hunter2"


def write_keys(client: Client, prefix: str) -> None:
    """Use each new operation below ``prefix``. The results of ``read_secret`` and ``take_stock`` are kept."""
    client.increment(f"{prefix}visits", 2, max=5, ttl=TTL_S)
    client.put(f"{prefix}session", "old", ttl="1h")
    client.touch(f"{prefix}session", ttl=TTL_S)
    client.put(f"{prefix}session", "new", content_type="text/plain", keep_ttl=True)
    client.put(f"{prefix}stock", "10")
    take_stock(client, prefix)
    client.put(f"{prefix}secret", prefix.encode() + ERASED_VALUE)
    read_secret(client, prefix)
    client.put(f"{prefix}secret", "replaced")


def take_stock(client: Client, prefix: str) -> TxnResult:
    """Take one item, once. The condition would fail if it compared text."""
    stock = f"{prefix}stock"
    operations = (Increment(stock, -1, min=0), Put(f"{prefix}sold", "1"))
    txn = Txn((Value(stock) >= 9, Value(stock) <= 100), operations)
    return client.commit(txn, idempotency_key=f"{prefix}order")


def read_secret(client: Client, prefix: str) -> TxnResult:
    operations = (Get(f"{prefix}secret"), Put(f"{prefix}seen", "1"))
    return client.txn().then(*operations).commit(idempotency_key=f"{prefix}read")


def write_reused_job_id(worker: Client) -> None:
    """Leave a dead letter, and a waiting job that has taken its id."""
    queue = worker.queue("mail", max_attempts=1, ttl="1h")
    queue.put("failed", id="job-1")
    queue.get().retry(error="no such address")
    queue.put("waiting", id="job-1")
