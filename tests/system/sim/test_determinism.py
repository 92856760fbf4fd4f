"""Tests that a simulator seed produces the same run in every process."""

import os
import subprocess
import sys
from functools import cache, partial
from pathlib import Path

import pytest

from raftkv.sim import simulate_seed
from tools.harness.waiting import DEADLINE_S
from tools.job_simulations import queue_run
from tools.shared_client import run as shared_clients

pytestmark = pytest.mark.deep

RUNS = {
    # The arguments are the seed, its faults, the consensus, the groups, and the history.
    "seed-0": partial(simulate_seed, 0, None, "raft", 1, False),
    "seed-8": partial(simulate_seed, 8, None, "raft", 1, False),
    "history": partial(simulate_seed, 15, None, "raft", 1, True),
    "sharded": partial(simulate_seed, 5, None, "raft", 3, False),
    # The clients of this seed use WebSockets, with tokens, at a sharded store.
    "shared-clients": partial(shared_clients.play, 3),
    "queue": partial(queue_run.play, 3),
}


@cache
def compute_digest(name: str) -> str:
    return RUNS[name]().digest


@pytest.mark.parametrize("name", RUNS)
def test_seed_gives_same_digest_in_process_with_different_hash_seed(name: str) -> None:
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"  # differs from this process
    result = subprocess.run(
        [sys.executable, "-m", __name__, name],
        cwd=Path(__file__).parents[3],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
        timeout=DEADLINE_S,
    )
    assert result.stdout == f"{compute_digest(name)}\n"


def test_different_runs_have_different_digests() -> None:
    assert len(set(map(compute_digest, RUNS))) == len(RUNS)


if __name__ == "__main__":
    print(compute_digest(sys.argv[1]))
