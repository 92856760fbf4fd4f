"""Tests for the exit codes that let scripts distinguish an outage from other failures."""

import pytest

from raftkv.cli.output import CliError, translate_client_errors
from raftkv.client.errors import Unreachable, make_invalid_response_error
from raftkv.errors import Outcome, RaftkvError, TimedOut
from tests.support.cli.faults import DEAD_URL
from tests.support.cli.run_commands import run_at


@pytest.mark.parametrize(
    "line",
    ["get k", "put k v --if-absent", "lock a --show", "election leader a", "lease get 1", "export", "status"],
)
@pytest.mark.usefixtures("command_loop")
def test_unreachable_cluster_exits_with_4(line: str) -> None:
    assert run_at(DEAD_URL, *line.split()).exit_code == 4


@pytest.mark.parametrize(
    ("error", "writes", "exit_code"),
    [
        (TimedOut("too late", outcome=Outcome.NOT_APPLIED), False, 4),
        (make_invalid_response_error(DEAD_URL, 502), False, 4),
        (make_invalid_response_error(DEAD_URL, 404), False, 4),
        (make_invalid_response_error(DEAD_URL, 502), True, 3),
        (Unreachable("connection reset", outcome=Outcome.UNKNOWN), True, 3),
    ],
)
def test_unanswered_read_exits_with_4_and_unanswered_write_with_3(
    error: RaftkvError, writes: bool, exit_code: int
) -> None:
    with pytest.raises(CliError) as raised, translate_client_errors([DEAD_URL], writes=writes):
        raise error
    assert raised.value.exit_code == exit_code
