"""Tests for the result table of the overload recovery benchmark."""

from tools.bench.recovery import BEFORE_S, PAUSE_S, RUN_S, CallResult, ClientLoad, evaluate_recovery


def test_overload_result_table_reports_failed_calls_recovery_time_and_lost_locks() -> None:
    load = ClientLoad([], 1, 0)
    resumed_s = BEFORE_S + PAUSE_S
    load.calls = [CallResult(second, 0.002 if second < BEFORE_S else 0.004, False) for second in range(RUN_S)]
    load.calls[resumed_s] = CallResult(resumed_s, 0.004, True)
    load.calls[resumed_s + 2] = CallResult(resumed_s + 2, 1, False)
    row, violations = evaluate_recovery("tasks", [load])
    assert row == "| tasks | 1 | 1 of 36 | 3 | 2 | 4 | 1 of 1 |"
    assert violations == ["tasks: 1 of 1 locks were lost"]
