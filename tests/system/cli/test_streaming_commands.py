"""Tests that streaming commands print changes immediately, even to a pipe, and exit on a signal."""

import signal

import pytest

from tests.support.api.node import LoopThread, RestNode
from tests.support.cli.faults import CLOSE_BEFORE_EXECUTING, faulty_nodes
from tests.support.cli.reports import make_status_report
from tests.support.cli.run_commands import read_output_line, run, spawn_cli
from tools.harness.waiting import DEADLINE_S


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_status_watch_prints_cluster_events_and_exits_0_on_signal(
    thread: LoopThread, number: signal.Signals
) -> None:
    with faulty_nodes(thread, None, None) as (one, two):
        one.service.status_report = make_status_report("n1", "leader", 3, "n1")
        two.service.status_report = make_status_report("n2", "follower", 3, "n1")
        with spawn_cli(one.node, "status", "--watch", "--endpoints", f"{one.url},{two.url}") as process:
            assert read_output_line(process).endswith(b"n1 is the leader, term 3\n")
            two.service.status_report = make_status_report("n2", "leader", 4, "n2")
            assert b"n2 is the leader, term 4 (n1 was last seen" in read_output_line(process)
            one.fault = CLOSE_BEFORE_EXECUTING
            assert b"n1 doesn't respond: the connection was closed" in read_output_line(process)
            process.send_signal(number)
            assert process.communicate(timeout=DEADLINE_S) == (b"", b"")
            assert process.returncode == 0


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("watch --from 1", 0),
        ("election observe cron", 0),
        ("service watch web --output json", 0),
        ("watch --from 1 --limit 2", -signal.SIGTERM),
    ],
)
def test_streaming_command_exits_0_on_sigterm_unless_limit_is_set(
    node: RestNode, command: str, code: int
) -> None:
    run(node, "put", "a", "v")
    with spawn_cli(node, *command.split()) as process:
        read_output_line(process)
        process.terminate()
        assert (process.communicate(timeout=DEADLINE_S), process.returncode) == ((b"", b""), code)


def test_watch_prints_changes_until_ctrl_c(node: RestNode) -> None:
    with spawn_cli(node, "watch", "--from", "1") as process:
        for revision in (1, 2):
            run(node, "put", "a", "v")
            assert read_output_line(process) == b"%d\tput\ta\tv\n" % revision
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=DEADLINE_S) == (b"", b"")
        assert process.returncode == 0
