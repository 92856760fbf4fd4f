"""Tests that run the commands with which the guides to history, settings and etcd begin."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv import Client
from tools.harness.pages import extract_section, find_code_blocks, read_doc_page
from tools.harness.waiting import DEADLINE_S


def run_script(script: str, endpoints: str, directory: Path) -> str:
    """Run shell commands against the test's nodes, and return their output."""
    for number, url in enumerate(endpoints.split(","), 1):
        script = script.replace(f"127.0.0.1:800{number}", url.removeprefix("http://"))
    return subprocess.check_output(
        ["bash", "-ec", f'raftkv() {{ {shlex.quote(sys.executable)} -m raftkv "$@"; }}\n{script}'],
        cwd=directory,
        env={**os.environ, "RAFTKV_ENDPOINTS": endpoints},
        text=True,
        timeout=DEADLINE_S,
    )


def test_history_guide_restores_deleted_prefix(
    raftkv_client: Client, raftkv_endpoints: str, tmp_path: Path
) -> None:
    section = extract_section(read_doc_page("docs/guide/history.md"), "Get back a deleted key or prefix")
    history, rollback = find_code_blocks(section, "sh")
    raftkv_client.put("config/db", "host=db2")
    raftkv_client.delete_prefix("config/")
    newest = next(
        line for line in run_script(history, raftkv_endpoints, tmp_path).splitlines() if "config/db" in line
    )
    assert "deleted" in newest
    rollback = rollback.replace("4712", f"{int(newest.split()[0]) - 1} --yes")
    run_script(rollback, raftkv_endpoints, tmp_path)
    assert {item.key: item.text for item in raftkv_client.scan("config/")} == {"config/db": "host=db2"}


def test_settings_guide_syncs_its_file(raftkv_client: Client, raftkv_endpoints: str, tmp_path: Path) -> None:
    section = extract_section(read_doc_page("docs/guide/settings.md"), "Keep settings in git")
    (tmp_path / "settings.yaml").write_text(find_code_blocks(section, "yaml")[0])
    run_script(find_code_blocks(section, "sh")[0].strip() + " --yes", raftkv_endpoints, tmp_path)
    assert {item.key: item.text for item in raftkv_client.scan("config/")} == {
        "config/db/host": "db1.internal",
        "config/db/port": "5432",
        "config/workers": "4",
    }


@pytest.mark.skipif(not (shutil.which("etcdctl") and shutil.which("curl")), reason="needs etcdctl and curl")
def test_etcd_guide_reads_key_of_etcdctl_through_both_apis(raftkv_endpoints: str, tmp_path: Path) -> None:
    script = find_code_blocks(read_doc_page("docs/guide/etcd.md"), "sh")[0]
    output = run_script(script, raftkv_endpoints, tmp_path)
    assert output.startswith("OK\nhello")
    assert '"value":"aGVsbG8="' in output
