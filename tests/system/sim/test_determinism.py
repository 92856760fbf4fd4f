"""Tests that a simulator seed produces the same run in every process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.sim import simulate_seed
from tools.harness.waiting import DEADLINE_S
from tools.job_simulations import queue_run
from tools.shared_client import run as shared_clients

# These are the arguments of ``simulate_seed``: the seed, its faults, the consensus, the groups, and the
# history.
RUNS = (
    (0, None, "raft", 1, False),
    (8, None, "raft", 1, False),
    (15, None, "raft", 1, True),
    (5, None, "raft", 3, False),
)

# The clients of this seed use WebSockets, with tokens, at a sharded store.
SHARED_CLIENT_SEED = 3
DIGESTS = f"""
from raftkv.sim import simulate_seed
from tools.job_simulations import queue_run
from tools.shared_client import run as shared_clients
digests = [simulate_seed(*run).digest for run in {RUNS}]
print(digests + [each.play({SHARED_CLIENT_SEED}).digest for each in (shared_clients, queue_run)])
"""


@pytest.mark.deep
def test_seed_gives_same_digest_in_process_with_different_hash_seed() -> None:
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"  # differs from this process
    result = subprocess.run(
        [sys.executable, "-c", DIGESTS],
        cwd=Path(__file__).parents[3],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
        timeout=DEADLINE_S,
    )
    digests = [simulate_seed(*run).digest for run in RUNS] + [
        module.play(SHARED_CLIENT_SEED).digest for module in (shared_clients, queue_run)
    ]
    assert result.stdout == f"{digests}\n"
    assert len(set(digests)) == len(digests)
