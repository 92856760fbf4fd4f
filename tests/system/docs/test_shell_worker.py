"""Tests for the curl-based producer in docs/guide/queues.md, and the worker examples/queue_worker.sh."""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftkv import Client
from tools.harness.pages import extract_section, find_code_blocks, read_doc_page
from tools.harness.waiting import DEADLINE_S, block_until

SECTION = extract_section(read_doc_page("docs/guide/queues.md"), "With curl")
WORKER = Path(__file__).parents[3] / "examples" / "queue_worker.sh"
NODE = "http://127.0.0.1:8001"
pytestmark = pytest.mark.skipif(
    not (shutil.which("curl") and shutil.which("jq")), reason="curl or jq isn't installed"
)


@pytest.fixture
def node(raftkv_endpoints: str) -> str:
    return raftkv_endpoints.partition(",")[0]


@contextmanager
def worker(node: str, directory: Path, command: str) -> Iterator[None]:
    """Run the worker on the ``mail`` queue, with faster renewals and a TTL long enough for a busy machine."""
    script = WORKER.read_text()
    for printed, used in ((NODE, node), ("sleep 3", "sleep 0.2"), ('"10s"', '"10m"')):
        assert printed in script
        script = script.replace(printed, used)
    arguments = ["bash", "-c", script, WORKER.name, "mail", "sh", "-c", command]
    with subprocess.Popen(arguments, cwd=directory, start_new_session=True) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def test_shell_worker_runs_and_acknowledges_jobs_in_priority_order(
    node: str, raftkv_client: Client, tmp_path: Path
) -> None:
    (producer,) = find_code_blocks(SECTION, "sh")
    script = producer.replace(NODE, node)
    run = subprocess.run(["bash", "-ec", script], capture_output=True, check=True, timeout=DEADLINE_S)
    assert json.loads(run.stdout.splitlines()[-1])["waiting"] == 2
    mail = raftkv_client.queue("mail")
    mail.put(b"\xff\0\n")
    with worker(node, tmp_path, "cat >>sent; echo >>sent"):
        block_until(lambda: not list(mail.jobs()), "all jobs are acknowledged")
    assert (tmp_path / "sent").read_bytes() == b"reset password\nwelcome ada\n\xff\0\n\n"


def test_shell_worker_records_exit_code_of_failed_job_in_dead_letter(
    node: str, raftkv_client: Client, tmp_path: Path
) -> None:
    mail = raftkv_client.queue("mail")
    mail.put("welcome ada")
    for _ in range(4):
        mail.get().retry(0)
    with worker(node, tmp_path, "exit 7"):
        (letter,) = block_until(mail.dead_letters, "the last attempt has failed")
    assert (letter.text, letter.error) == ("welcome ada", "exit code 7")


def test_shell_worker_renews_lease_while_job_runs(
    node: str, raftkv_endpoints: str, raftkv_client: Client, tmp_path: Path
) -> None:
    mail = raftkv_client.queue("mail")
    mail.put("welcome ada")
    remaining_s: list[float] = []

    def is_renewed() -> bool:
        (claim,) = (item for item in raftkv_client.scan("queues/{mail}/jobs/") if item.lease)

        # Only the leader knows how long a lease has left.
        for url in raftkv_endpoints.split(","):
            with Client(url) as client:
                lease = client.lease(claim.lease)
            if lease.exact and lease.remaining_s is not None:
                remaining_s.append(lease.remaining_s)
        return remaining_s != sorted(remaining_s, reverse=True)

    with worker(node, tmp_path, "until [ -e done ]; do sleep 0.1; done"):
        block_until(lambda: mail.stats().running, "the job runs")
        block_until(is_renewed, "the lease is renewed")
        (tmp_path / "done").touch()
        block_until(lambda: not list(mail.jobs()), "the job is acknowledged")
