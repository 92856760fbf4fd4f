"""A seed of the simulator gives the same run in every process."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from raftkv.sim import play
from tests.support.waiting import DEADLINE_S

SEEDS = (0, 8, 15)  # the last one has archives


DIGESTS = f"from raftkv.sim import play; print([play(seed, history=None).digest for seed in {SEEDS}])"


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
    own = [play(seed, history=None).digest for seed in SEEDS]
    assert done.stdout == f"{own}\n"
    assert len(set(own)) == len(SEEDS)
