"""The writes of a sample with the commands, results and keys that came with feature level 4."""

from raftkv import Client, Get, Put, TxnResult

TENANT = "acme/"
MAX_BYTES = 1 << 20
QUEUE = "acme/mail"
MAX_RUNNING = 2
ERASED_USER = "acme/users/17/"
KEPT_USER = "acme/users/18/"


def write_tenant(client: Client) -> str:
    """Create a tenant with two users and a limited queue, and return its token."""
    token = client.tenants.create(TENANT, max_bytes=MAX_BYTES).token
    for user in (ERASED_USER, KEPT_USER):
        client.put(f"{user}name", "old")
        read_name(client, user)
        client.put(f"{user}name", "new")
    queue = client.queue(QUEUE)
    queue.set_max_running(MAX_RUNNING)
    queue.put("waiting", id="job-1")
    assert token is not None
    return token


def read_name(client: Client, user: str) -> TxnResult:
    """Read a user's name, once. The stored result has the hashes of the key's prefixes."""
    operations = (Get(f"{user}name"), Put(f"{TENANT}seen", "1"))
    return client.txn().then(*operations).commit(idempotency_key=f"read {user}")
