"""Tests for ``JobTally``, with which ``scripts/bench queues`` detects lost and duplicated jobs."""

import subprocess
import sys
from pathlib import Path

import pytest

# It runs in its own process, because shared memory leaves a helper process behind.
PROGRAM = """
import sys
from tools.bench.queues.tally import JobTally
tally = JobTally(3)
tally.gate.set()
for number in sys.argv[1]:
    tally.run(int(number))
tally.check_and_clear(2)
tally.check_and_clear(0)
"""


@pytest.mark.deep
@pytest.mark.parametrize(
    ("runs", "error"), [("10", ""), ("0", "Job 1 has run 0 times"), ("001", "Job 0 has run 2 times")]
)
def test_benchmark_job_count_check_fails_unless_each_job_ran_exactly_once(runs: str, error: str) -> None:
    command = [sys.executable, "-c", PROGRAM, runs]
    result = subprocess.run(
        command, cwd=Path(__file__).parents[4], capture_output=True, text=True, check=False
    )
    assert (result.returncode != 0) == bool(error), result.stderr
    assert error in result.stderr
