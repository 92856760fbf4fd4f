"""Tests that run the examples in docs/guide/clients.md, and in the guides to locks, queues and the like."""

import asyncio
import os
import re
import shlex
import sys
from asyncio.subprocess import PIPE
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import raftkv
from raftkv import Client
from raftkv.testing import LocalCluster
from tools.harness import pages
from tools.harness.waiting import DEADLINE_S

DOCUMENT = Path(__file__).parents[3] / "docs" / "guide" / "clients.md"
ENDPOINTS = "http://127.0.0.1:8001,http://127.0.0.1:8002"


def test_clients_guide_examples_run_without_error(
    raftkv_cluster: LocalCluster, raftkv_client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    namespace: dict[str, Any] = {}
    text = DOCUMENT.read_text().replace(ENDPOINTS, raftkv_cluster.endpoints)
    blocks = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    assert len(blocks) == 11
    for number, block in enumerate(blocks, 1):
        exec(compile(block, f"docs/guide/clients.md, example {number}", "exec"), namespace)
    namespace["test_my_program_survives_the_leader"](raftkv_cluster, raftkv_client)


def run_examples(page: str, client: Client) -> None:
    for example in pages.find_code_blocks(pages.read_doc_page(page), "python"):
        exec(example, {"client": client, "raftkv": raftkv})


def test_transactions_guide_examples_run_without_error(raftkv_client: Client) -> None:
    run_examples("docs/guide/transactions.md", raftkv_client)
    assert [job.text for job in raftkv_client.queue("expiries").jobs()] == ["12a"]


def test_queues_guide_examples_run_without_error(raftkv_client: Client) -> None:
    run_examples("docs/guide/queues.md", raftkv_client)
    assert [raftkv_client.get(key).text for key in ("sent", "orders/17")] == ["1", "shipped"]
    assert [item.json() for item in raftkv_client.scan("status/")] == [{"file": "orders.csv"}]


@pytest.mark.parametrize(
    ("page", "printed"),
    [
        ("locks", "written: True"),
        ("partitions", "passed round 3"),
        ("rate-limits", "one more call is allowed"),
    ],
)
def test_coordination_guide_examples_run_without_error(
    page: str,
    printed: str,
    raftkv_client: Client,
    *,
    raftkv_endpoints: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("RAFTKV_ENDPOINTS", raftkv_endpoints)
    for example in pages.find_code_blocks(pages.read_doc_page(f"docs/guide/{page}.md"), "python"):
        exec(example, {"client": raftkv_client, "raftkv": raftkv})
    assert printed in capsys.readouterr().out


@pytest.mark.usefixtures("raftkv_client")
@pytest.mark.parametrize(
    ("page", "first", "last"),
    [
        ("partitions", "serving ada", "serving bob"),
        ("schedules", "the report of", "the report of"),
        ("workers", "the report of", "stopped"),
    ],
)
async def test_first_example_of_guide_works_until_sigterm(
    page: str, first: str, last: str, raftkv_endpoints: str
) -> None:
    program = pages.find_code_blocks(pages.read_doc_page(f"docs/guide/{page}.md"), "py")[0]
    environment = {**os.environ, "RAFTKV_ENDPOINTS": raftkv_endpoints}
    worker = await asyncio.create_subprocess_exec(
        sys.executable, "-uc", program.replace("30 2 * * *", "* * * * * *"), env=environment, stdout=PIPE
    )
    assert worker.stdout is not None
    try:
        async with asyncio.timeout(DEADLINE_S):
            printed = await worker.stdout.readline()
            assert printed.decode().startswith(first)
            worker.terminate()
            printed += await worker.stdout.read()
            assert await worker.wait() == 0
        assert printed.decode().splitlines()[-1].startswith(last)
    finally:
        if worker.returncode is None:
            worker.kill()
            await worker.wait()


async def test_first_worker_example_prints_documented_output(raftkv_endpoints: str) -> None:
    queues = pages.extract_section(pages.read_doc_page("docs/guide/queues.md"), "A first worker")
    program, commands, printed = (
        pages.find_code_blocks(queues, language)[0] for language in ("py", "sh", "text")
    )
    environment = {**os.environ, "RAFTKV_ENDPOINTS": raftkv_endpoints}
    start = partial(asyncio.create_subprocess_exec, sys.executable, env=environment, stdout=PIPE)
    worker = await start("-u", "-c", program)
    assert worker.stdout is not None
    try:
        async with asyncio.timeout(DEADLINE_S):
            for command in commands.splitlines():
                assert await (await start("-m", *shlex.split(command))).wait() == 0
            for line in printed.splitlines(keepends=True):
                assert (await worker.stdout.readline()).decode() == line
            worker.terminate()
            assert await worker.wait() == 0
    finally:
        if worker.returncode is None:
            worker.kill()
            await worker.wait()
