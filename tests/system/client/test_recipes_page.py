"""Tests that run examples/recipes and docs/guide/settings.md, changing only durations and addresses."""

import ast
import asyncio
import os
import re
import shutil
import signal
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftkv import Client
from raftkv.testing import LocalCluster
from tests.support.signals import signal_background_thread
from tools.harness.pages import ROOT, extract_section, find_code_blocks, read_doc_page
from tools.harness.waiting import DEADLINE_S

PARTS = [
    read_doc_page("docs/guide/settings.md").removeprefix("# ").partition("\n## ")[0],
]
SECTIONS = {part.partition("\n")[0]: re.findall(r"```(\w+)\n(.*?)```", part, re.DOTALL) for part in PARTS}
RECIPES = {path.stem: path.read_text() for path in ROOT.glob("examples/recipes/*.py")}
# No TTL and no timeout runs out here: the tests revoke the leases of programs that they have stopped.
# Frequent renewals notice that soon. tests/unit/programs/test_recipes.py lets the leases expire.
FREQUENT_RENEWALS = "from raftkv.client.calls import leases; leases._RENEWALS_PER_TTL = 3000\n"
DURATION_OVERRIDES = {
    "TTL_S = 10": "TTL_S = 600",
    "Client()": "Client(timeout=600)",
    "total=5": "total=600",
    "PAUSE_S = 1.0": "PAUSE_S = 0.05",
}


def blocks(part: str, kind: str) -> list[str]:
    return [text for language, text in SECTIONS[part] if language == kind]


class Program:
    """A running example program."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.said: list[str] = []

    async def line(self, pattern: str) -> re.Match[str]:
        """Skip to the next output line that matches ``pattern``, and return the match."""
        assert self.process.stdout is not None
        async with asyncio.timeout(DEADLINE_S):
            while text := (await self.process.stdout.readline()).decode():
                self.said.append(text)
                if match := re.search(pattern, text):
                    return match
        raise AssertionError(f"it ended, and did not say {pattern!r}: {''.join(self.said)}")

    def tell(self, text: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(text.encode())

    async def ends(self, text: str = "") -> tuple[int, str]:
        """Send ``text`` as the final input, and return the exit code and the remaining output."""
        async with asyncio.timeout(DEADLINE_S):
            rest, _ = await self.process.communicate(text.encode())
        assert self.process.returncode is not None
        return self.process.returncode, rest.decode()


class ProgramRunner:
    """Starts programs, and kills any that are still running on close."""

    def __init__(self, endpoints: str) -> None:
        self._environment = {**os.environ, "RAFTKV_ENDPOINTS": endpoints}
        self._programs: list[Program] = []

    async def start(self, text: str, *arguments: str) -> Program:
        for original, replacement in DURATION_OVERRIDES.items():
            text = text.replace(original, replacement)
        return await self.run(sys.executable, "-c", FREQUENT_RENEWALS + text, *arguments)

    async def run(self, *command: str) -> Program:
        process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, env=self._environment
        )
        self._programs.append(Program(process))
        return self._programs[-1]

    async def close(self) -> None:
        for program in self._programs:
            if program.process.returncode is None:
                program.process.kill()
        for program in self._programs:
            await program.process.communicate()


@pytest.fixture
async def stage(raftkv_endpoints: str) -> AsyncIterator[ProgramRunner]:
    stage = ProgramRunner(raftkv_endpoints)
    try:
        yield stage
    finally:
        await stage.close()


async def curl(stage: ProgramRunner, endpoints: str, line: str) -> None:
    """Run a documented ``curl`` command against the first node."""
    first = endpoints.partition(",")[0]
    command = line.replace("http://127.0.0.1:8001", first).replace("curl ", "curl -sSf ")
    code, output = await (await stage.run("sh", "-c", command)).ends()
    assert code == 0, output


def list_lease_ids(client: Client) -> list[int]:
    return [lease.lease for lease in client.leases()]


def test_recipes_page_has_only_expected_examples_and_programs_have_docstrings() -> None:
    """A new program or command on the page needs a test here."""
    kinds = {part: [kind for kind, _ in section_blocks] for part, section_blocks in SECTIONS.items()}
    assert kinds == {
        "Settings": ["python", "sh"],
    }
    for text in (text for part in SECTIONS for text in blocks(part, "python")):
        assert ast.get_docstring(ast.parse(text))


def test_every_recipe_is_tested_here_and_has_a_docstring() -> None:
    assert RECIPES.keys() == {"counter", "fenced_ledger", "service_client", "service_server", "shared_work"}
    assert all(ast.get_docstring(ast.parse(text)) for text in RECIPES.values())


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl isn't installed")
async def test_settings_recipe_ignores_invalid_change_and_survives_leader_kill(
    stage: ProgramRunner, raftkv_cluster: LocalCluster, raftkv_endpoints: str, raftkv_client: Client
) -> None:
    part = "Settings"
    (text,) = blocks(part, "python")
    (change,) = blocks(part, "sh")
    program = await stage.start(text)
    await program.line(r"using Mailer\(workers=4, sender='nobody@example.org'\)")
    await curl(stage, raftkv_endpoints, change)
    await program.line(r"using Mailer\(workers=8, sender='mail@example.org'\)")
    raftkv_client.put("config/mailer/workers", "0")
    await program.line(r"are invalid, and aren't used: workers \(greater_than\)")
    await program.line(r"using Mailer\(workers=8, ")
    leader = raftkv_cluster.leader()
    leader.kill()
    try:
        raftkv_client.put("config/mailer/workers", "16")
        await program.line(r"using Mailer\(workers=16, ")
    finally:
        leader.start()
        raftkv_cluster.wait_ready()


async def test_lock_recipe_rejects_write_with_stale_fencing_token(
    stage: ProgramRunner, raftkv_client: Client, tmp_path: Path
) -> None:
    text = RECIPES["fenced_ledger"]
    ledger = str(tmp_path / "ledger")
    assert (await (await stage.start(text, ledger)).ends("5\n"))[0] == 0
    late = await stage.start(text, ledger)
    token = await late.line(r"token (\d+): the balance is 5")
    late.process.send_signal(signal.SIGSTOP)
    raftkv_client.revoke(raftkv_client.lock_info("account").holder.lease)
    other = await stage.start(text, ledger)
    assert int((await other.line(r"token (\d+): the balance is 5"))[1]) > int(token[1])
    late.process.send_signal(signal.SIGCONT)
    code, output = await late.ends("100\n")
    assert code == 1
    assert f"Late: fencing token {token[1]} is too old" in output
    code, output = await other.ends("2\n")
    assert (code, output) == (0, "done\n")
    last = await stage.start(text, ledger)
    await last.line("the balance is 7")


async def test_discovery_recipe_calls_live_instances_and_drops_dead_instances(
    stage: ProgramRunner, raftkv_client: Client
) -> None:
    server_source, client_source = RECIPES["service_server"], RECIPES["service_client"]
    one = await stage.start(server_source)
    other = await stage.start(server_source)
    first, second = [(await server.line(r"listening on ([\d.:]+)"))[1] for server in (one, other)]
    client = await stage.start(client_source)
    await client.line("2 running")
    await client.line(f"hello from {first}")
    await client.line(f"hello from {second}")
    one.process.kill()
    (dead,) = (instance for instance in raftkv_client.instances("hello") if instance.address == first)
    raftkv_client.revoke(dead.lease)
    await client.line("1 running")
    await client.line(f"hello from {second}")
    assert "no instance answered\n" not in client.said
    signal_background_thread(other.process.pid)
    await client.line("0 running")
    assert (await other.ends())[0] == 0
    await client.line("no instance answered")


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl isn't installed")
async def test_counter_recipe_does_not_count_duplicates(
    stage: ProgramRunner, raftkv_endpoints: str, raftkv_client: Client
) -> None:
    text = RECIPES["counter"]
    section = extract_section(read_doc_page("docs/guide/locks.md"), "Count once without a lock")
    (increment,) = find_code_blocks(section, "sh")
    one = await stage.start(text)
    other = await stage.start(text)
    one.tell("a\nb\n")
    await one.line("b: counted")
    one.process.kill()
    code, output = await other.ends("a\nb\nc\n")
    assert (code, output) == (0, "a: already counted\nb: already counted\nc: counted\n3 in total\n")
    for _ in range(2):
        await curl(stage, raftkv_endpoints, increment)
    visits = raftkv_client.get("visits")
    assert visits is not None
    assert visits.text == "1"


@pytest.mark.deep
async def test_shared_work_recipe_rebalances_partitions_as_workers_join_and_fail(
    stage: ProgramRunner, raftkv_cluster: LocalCluster, raftkv_client: Client
) -> None:
    text = RECIPES["shared_work"]
    one = await stage.start(text)
    await one.line("has 64 partitions, with 100 customers")
    await one.line("has served 100 customers")
    (lease,) = list_lease_ids(raftkv_client)
    other = await stage.start(text)
    share = await one.line(r"has 32 partitions, with (\d+) customers")
    await other.line(f"has 32 partitions, with {100 - int(share[1])} customers")
    one.process.send_signal(signal.SIGSTOP)
    raftkv_client.revoke(lease)
    await other.line("has 64 partitions, with 100 customers")
    (lease,) = list_lease_ids(raftkv_client)
    one.process.send_signal(signal.SIGCONT)
    await other.line("has 32 partitions")
    await one.line("has 32 partitions")
    other.process.kill()
    leader = raftkv_cluster.leader()
    leader.kill()
    try:
        raftkv_client.revoke(lease)
        await one.line("has 64 partitions")
        await one.line("has served 100 customers")
    finally:
        leader.start()
        raftkv_cluster.wait_ready()
