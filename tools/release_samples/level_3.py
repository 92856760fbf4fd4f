"""The writes of a sample with the commands and keys that came with feature level 3."""

import json
import subprocess
from datetime import UTC, datetime, timedelta

from raftkv import Client, Transaction
from raftkv.launcher import PROGRAM
from tools.release_samples.level_2 import TTL_S

# Of this, ``TTL_S`` is left.
IMPORTED_TTL_S = 36_000 * 86_400
QUEUES = ("mail", "sms")


def write_keys(client: Client, prefix: str) -> None:
    """Give a TTL to a permanent counter below ``prefix``, and import a key whose TTL has begun."""
    client.increment(f"{prefix}visits")
    client.increment(f"{prefix}visits", ttl=TTL_S)
    expires_at = (datetime.now(UTC) + timedelta(seconds=TTL_S)).isoformat()
    line = {"key": f"{prefix}login", "value": "ada", "expires_at": expires_at, "ttl": IMPORTED_TTL_S}
    command = [*PROGRAM, "import", "keys", "-", "--endpoints", client.endpoints[0]]
    subprocess.run(command, input=json.dumps(line).encode(), stdout=subprocess.DEVNULL, check=True)


def write_small_and_large_prefix(client: Client) -> None:
    """Write history of which an eviction spares ``config/``, although it is older than ``orders/``."""
    for color in ("red", "green"):
        client.put("config/color", color)
    for number in range(5):
        client.put("orders/1", str(number) * 500)


def write_further_jobs(client: Client) -> None:
    def notify(txn: Transaction) -> None:
        for name in QUEUES:
            txn.enqueue(name, f"by {name}", id="job-1")

    client.transact(notify)
