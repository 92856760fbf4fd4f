"""Tests that long-running commands and client programs stop, whichever of their threads gets the signal."""

import sys
from pathlib import Path

import pytest

from raftkv import Client
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import read_output_line, spawn_cli
from tests.support.signals import signal_background_thread
from tools.harness.waiting import DEADLINE_S, block_until

# Libraries start threads too, such as the one for S3.
IDLE_THREAD = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()"

EXIT_CODES_BY_COMMAND = {
    "lock l --ttl 1h -- sleep 600": 143,
    "election campaign e --ttl 1h -- sleep 600": 143,
    "queue work q --ttl 1h -- true": 0,
    "cron c @yearly --ttl 1h -- true": 0,
    "service register web host:80 --ttl 1h -- sleep 600": 143,
    "service register web host:80 --ttl 1h --check-command true --check-interval 1h": 0,
}

PROGRAM = """
import asyncio, signal, raftkv
client = raftkv.Client(timeout=120)
async def work(*_):
    pass
async def run_async(start):
    async with raftkv.AsyncClient(timeout=120) as client:
        await start(client)
async def watch_until_sigterm(client):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, client.stop)
    await client.grant(3600)
    async for _ in client.watch('w'):
        pass
def join_in_steps(function):
    (thread := threading.Thread(target=function)).start()
    while thread.is_alive(): thread.join(1)
def stop_on_sigterm():
    signal.signal(signal.SIGTERM, lambda *_: client.stop())
    client.grant(3600)
"""
PROGRAM_ENDINGS = [
    "client.run_as_leader('l', lambda _, stop: stop.wait(), ttl=3600)",
    "client.run_as_leader('l', lambda _, stop: stop.wait(3600), ttl=3600)",
    "client.schedule('s', '@yearly', print, ttl=3600)",
    "client.queue('q', ttl=3600).work(print)",
    "client.queue('q', ttl=3600).work(print, concurrency=2)",
    "stop_on_sigterm(); list(client.watch('w'))",
    "stop_on_sigterm(); list(client.follow_instances('s'))",
    "stop_on_sigterm(); join_in_steps(lambda: list(client.watch('w')))",
    "asyncio.run(run_async(watch_until_sigterm))",
    "asyncio.run(run_async(lambda client: client.schedule('s', '@yearly', work, ttl=3600)))",
    "asyncio.run(run_async(lambda client: client.queue('q', ttl=3600).work(work)))",
]


@pytest.mark.parametrize("command", EXIT_CODES_BY_COMMAND)
def test_command_stops_if_background_thread_gets_sigterm(node: RestNode, command: str) -> None:
    with Client(node.url, timeout=DEADLINE_S) as client, spawn_cli(node, *command.split()) as process:
        block_until(client.leases, "the command's lease")
        signal_background_thread(process.pid)
        assert process.wait(DEADLINE_S) == EXIT_CODES_BY_COMMAND[command]


def test_scheduled_backup_stops_if_background_thread_gets_sigterm(node: RestNode, tmp_path: Path) -> None:
    program = sys.executable, "-c", f"{IDLE_THREAD}; from raftkv.cli import main; main()"
    with spawn_cli(node, "backup", "--every", "6h", str(tmp_path), program=program) as process:
        assert b"at revision" in read_output_line(process)
        signal_background_thread(process.pid)
        assert process.wait(DEADLINE_S) == 0


@pytest.mark.parametrize("ending", PROGRAM_ENDINGS)
def test_program_stops_if_background_thread_gets_sigterm(node: RestNode, ending: str) -> None:
    program = sys.executable, "-c", IDLE_THREAD + PROGRAM + ending
    with Client(node.url, timeout=DEADLINE_S) as client, spawn_cli(node, program=program) as process:
        block_until(client.leases, "the program's lease")
        signal_background_thread(process.pid)
        assert process.wait(DEADLINE_S) == 0, process.stderr.read()
