"""A seed of the simulator gives the same run in every process."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from raftkv.sim import play
from tests.support.waiting import DEADLINE_S

# These are the arguments of ``play``: the seed, its faults, the consensus, the groups, and the history.
RUNS = (
    (0, None, "raft", 1, False),
    (8, None, "raft", 1, False),
    (15, None, "raft", 1, True),
    (5, None, "raft", 3, False),
)
DIGESTS = f"from raftkv.sim import play; print([play(*run).digest for run in {RUNS}])"


@pytest.mark.deep
def test_a_seed_gives_the_same_trace_in_any_process() -> None:
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"  # not that of this process
    done = subprocess.run(
        [sys.executable, "-c", DIGESTS],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
        timeout=DEADLINE_S,
    )
    own = [play(*run).digest for run in RUNS]
    assert done.stdout == f"{own}\n"
    assert len(set(own)) == len(RUNS)
