"""Tests for process robustness: a second process on the same data, stalled log readers, and SIGHUP."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from raftkv.api.audit import AuditLog, AuditRecord
from raftkv.base import stderr
from tests.support.logs import capture_logs
from tools.harness.cluster import launch_cluster
from tools.harness.waiting import DEADLINE_S, until


@contextmanager
def full_pipe() -> Iterator[tuple[int, int]]:
    """Yield the ends of a pipe that is full of empty lines."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, b"\n" * 4096)
    os.set_blocking(writer, True)
    try:
        yield reader, writer
    finally:
        os.close(reader)
        os.close(writer)


def lines_until(reader: int, last: str) -> list[str]:
    """Read the lines that aren't empty, up to the one that contains ``last``."""
    lines: list[str] = []
    with open(reader, closefd=False) as file:
        while not lines or last not in lines[-1]:
            if line := file.readline().strip():
                lines.append(line)
    return lines


async def test_data_directory_stays_locked_without_lock_file_and_wal_deletion_stops_node(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes

        def inodes() -> list[int]:
            """Return the inodes of the files that startup replaces."""
            paths = node.data_dir / "IDENTITY", max(node.data_dir.glob("wal-*.log"))
            return [path.stat().st_ino for path in paths]

        # While the node is paused, it can't create the file again.
        node.pause()
        (node.data_dir / "LOCK").unlink()
        before = inodes()
        second = await asyncio.to_thread(
            subprocess.run, node.command, capture_output=True, timeout=DEADLINE_S
        )
        assert second.returncode == 73
        assert b"this data directory is in use" in second.stderr
        assert inodes() == before
        node.resume()
        await cluster.until((node.data_dir / "LOCK").exists, "a new LOCK")
        assert (await cluster.put(node, "key", "value")).status == 201

        max(node.data_dir.glob("wal-*.log")).unlink()
        assert await node.wait_for_exit() == 65
        assert "the current log file was deleted" in node.messages()[-1]


async def test_node_serves_and_exits_while_its_output_pipe_is_full(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1, start=False) as cluster:
        (node,) = cluster.nodes
        with full_pipe() as (_, writer):
            node.start(output=writer)
            await cluster.leader()
            assert (await cluster.put(node, "key", "value")).status == 201
            assert os.get_blocking(writer)
            await node.terminate()


def test_fatal_error_is_flushed_to_stderr_pipe_before_exit() -> None:
    arguments = ["serve", "--data-dir", os.devnull]
    result = subprocess.run(
        [sys.executable, "-m", "raftkv", *arguments], capture_output=True, timeout=DEADLINE_S, check=False
    )
    assert result.returncode == 73
    assert result.stderr.startswith(b"Error: /dev/null: can't be used as data directory")


EXIT_HANDLER_PROGRAM = """
import atexit, sys
from raftkv.base.stderr import install_nonblocking_stderr

atexit.register(lambda: print("late", "x" * int(sys.argv[1]), file=sys.stderr))
install_nonblocking_stderr()
print("early", file=sys.stderr)
"""


def test_output_of_late_atexit_handler_reaches_stderr_pipe() -> None:
    command = [sys.executable, "-c", EXIT_HANDLER_PROGRAM, "10000"]
    result = subprocess.run(command, capture_output=True, timeout=DEADLINE_S, check=True)
    assert result.stderr.split() == [b"early", b"late", b"x" * 10_000]


def test_process_exits_when_atexit_handler_overfills_unread_stderr_pipe() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", EXIT_HANDLER_PROGRAM, "2000000"], stderr=subprocess.PIPE
    ) as child:
        assert child.wait(DEADLINE_S) == 0


LOG_FLOOD_PROGRAM = """
from raftkv.base import logs

logs.configure_logging("info", "n1", console=False)
for number in range(300):
    logs.get_logger("raftkv.test").info("Line", number=number, padding="x" * 10_000)
logs.get_logger("raftkv.test").info("The end")
print(flush=True)
input()
"""


@pytest.mark.parametrize("is_blocking", [True, False])
def test_every_log_line_is_written_or_counted_as_dropped_when_pipe_is_full(is_blocking: bool) -> None:
    with full_pipe() as (reader, writer):
        os.set_blocking(writer, is_blocking)
        pipe = subprocess.PIPE
        with subprocess.Popen(
            [sys.executable, "-c", LOG_FLOOD_PROGRAM], stdin=pipe, stdout=pipe, stderr=writer
        ) as child:
            assert child.stdout is not None
            child.stdout.readline()
            events = [json.loads(line) for line in lines_until(reader, "The end")]
            child.communicate(b"\n", DEADLINE_S)
    expected = 0
    for event in events[:-1]:
        if event["event"] == "Line":
            assert event["number"] == expected
            expected += 1
        else:
            assert (event["level"], event["node"]) == ("warning", "n1")
            assert event["event"].startswith("Log lines dropped")
            expected += event["lines"]
    assert expected == 300
    assert len(events) < 150


def test_exit_flush_to_full_pipe_keeps_last_ten_lines_and_counts_dropped_lines(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stderr, "_EXIT_WAIT_S", 0.0)
    with full_pipe() as (reader, writer):
        lines = stderr.BackgroundLineWriter(writer, lambda count: f"{count} dropped")
        for number in range(100):
            lines.write(b"line %d\n" % number)
        lines.flush_at_exit()
        read = lines_until(reader, "line 99")
    assert read[-10:] == [f"line {number}" for number in range(90, 100)]

    # The thread may have taken the first line before the others were dropped.
    assert read[:-10] in (["90 dropped"], ["line 0", "89 dropped"])


async def test_slow_fsync_warnings_are_aggregated_with_repeat_counts(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1, options=["--slow-fsync", "0.000001ms"]) as cluster:
        (node,) = cluster.nodes
        for number in range(30):
            await cluster.put(node, "key", str(number))
        await node.terminate()
        warnings = node.events("Slow fsync")
        assert len(warnings) < 10
        assert sum(warning.get("repeats", 1) for warning in warnings) >= 30
        assert node.events()[-1]["event"] == "Stopped"


# This is ``raftkv``, which gets SIGHUP when it imports the server, loads its data, closes its event loop, and
# when the interpreter shuts down.
SIGHUP_PROGRAM = """
import functools, os, signal, sys
from raftkv.__main__ import run

hang_up = functools.partial(os.kill, os.getpid(), signal.SIGHUP)

def on_event(event, arguments):
    if event == "import" and arguments[0] == "raftkv.server.process":
        hang_up()
    elif event == "open" and str(arguments[0]).endswith("IDENTITY"):
        hang_up()

class Last:
    def __del__(self, hang_up=hang_up):
        hang_up()

last = Last()
sys.addaudithook(on_event)
run()
"""


async def test_node_survives_sighup_during_startup_serving_and_shutdown(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1, start=False) as cluster:
        (node,) = cluster.nodes
        node.program = (sys.executable, "-c", SIGHUP_PROGRAM)
        node.start()
        await cluster.until_serving(node)
        assert node.alive
        node.signal(signal.SIGHUP)
        await cluster.until_logged(node, "Received SIGHUP")
        assert (await cluster.put(node, "key", "value")).status == 201
        node.signal(signal.SIGTERM)

        def has_ended() -> bool:
            node.signal(signal.SIGHUP)
            return not node.alive

        await until(has_ended)
        assert await node.wait_for_exit() == 0


async def test_continuous_backup_survives_sighup_and_full_stderr_pipe(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        backup = tmp_path / "backup"
        command = [*node.program, "backup", "--follow", str(backup), "--endpoints", node.url]
        with full_pipe() as (_, writer):
            child = await asyncio.create_subprocess_exec(*command, stderr=writer)
            try:
                await until(lambda: any(path.is_file() for path in backup.rglob("*")), "the first object")
                child.send_signal(signal.SIGHUP)
                child.terminate()
                assert await asyncio.wait_for(child.wait(), DEADLINE_S) == 0
            finally:
                with suppress(ProcessLookupError):
                    child.kill()


def write_records(log: AuditLog, count: int) -> None:
    for number in range(count):
        log.write(AuditRecord("", "GET", f"/{number}", query="x" * 10_000), 200)


async def test_audit_log_retains_records_until_its_fifo_has_reader(tmp_path: Path) -> None:
    os.mkfifo(path := tmp_path / "audit")
    log = AuditLog(path, "n1")
    log.check_writable()
    write_records(log, 50)
    await until(lambda: not log._buffered_lines, "the first attempt")

    # With O_RDWR, the reader sees no EOF between two write attempts.
    reader = os.open(path, os.O_RDWR)
    lines = await asyncio.to_thread(lines_until, reader, '"/49"')
    assert [json.loads(line)["path"] for line in lines] == [f"/{number}" for number in range(50)]
    await log.close()
    os.close(reader)


async def test_audit_log_with_full_fifo_closes_and_reports_lost_records(tmp_path: Path) -> None:
    os.mkfifo(path := tmp_path / "audit")
    reader = os.open(path, os.O_RDWR)
    log = AuditLog(path, "n1")
    write_records(log, 50)
    with capture_logs() as lines:
        await asyncio.wait_for(log.close(), DEADLINE_S)
    assert [line["event"] for line in lines] == ["Audit records lost"]
    os.close(reader)
