"""Tests that the state machine produces the same results in every process."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.state_machine.dump import dump_random_run
from tools.harness.waiting import DEADLINE_S


def test_state_machine_results_do_not_depend_on_python_hash_seed() -> None:
    root = Path(__file__).parents[3]
    environment = {**os.environ, "PYTHONPATH": str(root)}
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.support.state_machine.dump"],
            env={**environment, "PYTHONHASHSEED": seed},
            cwd=root,
            stdout=subprocess.PIPE,
            text=True,
        )
        for seed in ("1", "2")
    ]
    first, second = (process.communicate(timeout=DEADLINE_S)[0] for process in processes)
    assert first == second
    assert first.rstrip("\n") == dump_random_run(7)
    assert "MalformedResult" in first
    assert "ConditionNotMet" in first
