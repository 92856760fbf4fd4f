"""Tests that etcdctl 3.4 and 3.5 print the same for raftkv as for etcd 3.5, running etcdctl.sh."""

import difflib
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.etcd.servers import find_etcd_binary, run_etcd, run_raftkv, strip_ids

pytestmark = pytest.mark.deep

NORMALIZATIONS = {
    r'\{"level":.*\n': "",  # the client's own log
    r"127\.0\.0\.1:\d+": "ADDRESS",
    r"\b[0-9a-f]{13,16}\b": "ID",
    r"took = \S+|remaining\(\d+s\)": "TIME",
    r"3\.[56]\.\d+, [\d.]+ kB, (\w+, \w+), \d+, \d+, \d+": r"VERSION, SIZE, \1, TERM, INDEXES",
}


@pytest.mark.parametrize("version", ["3.4", "3.5"])
def test_etcdctl_prints_same_output_for_raftkv_and_etcd(tmp_path: Path, version: str) -> None:
    outputs = []
    for start in (run_etcd, run_raftkv):
        (directory := tmp_path / start.__name__).mkdir()
        with start(directory / "data") as server, start(directory / "mirror") as mirror:
            names = {
                "ETCDCTL": find_etcd_binary("etcdctl", version),
                "VERSION": version,
                "URL": server.url,
                "MIRROR": mirror.url,
            }
            command = ["timeout", "200", "bash", str(Path(__file__).with_name("etcdctl.sh"))]
            text = subprocess.run(
                command, cwd=directory, env=os.environ | names, capture_output=True, text=True, check=False
            ).stdout
        assert text.endswith("the end\n"), text[-2000:]
        for pattern, replacement in NORMALIZATIONS.items():
            text = re.sub(pattern, replacement, text)
        outputs.append(strip_ids(text).splitlines())
    difference = "\n".join(difflib.unified_diff(*outputs, "etcd", "raftkv", lineterm=""))
    assert not difference, difference
