"""Run the curl commands in pages for users: the API must understand them."""

from __future__ import annotations

import json
import shutil
import subprocess

import pytest

from tests.support.pages import blocks, read

MISUNDERSTOOD = ("bad_request", "not_found", "method_not_allowed", "unsupported_media_type")
# Streams and long polls never end by themselves, so curl gives them up, and exits with 28.
CURL = r"""
set -e
curl() {
  case $* in
    -N* | *since=*) command curl -sS -w '\n' --max-time 0.5 "$@" || [ $? = 28 ] ;;
    *) command curl -sS -w '\n' "$@" ;;
  esac
}
"""
pytestmark = [
    pytest.mark.skipif(shutil.which("curl") is None, reason="curl isn't installed"),
]


@pytest.mark.parametrize("page", ["consistency", "leases", "transactions", "watch"])
def test_curl_commands(page: str, raftkv_endpoints: str) -> None:
    """Responses depend on earlier ones, such as a lease's id, so any answer of the store will do."""
    text = read(f"docs/guide/{page}.md")
    for number, url in enumerate(raftkv_endpoints.split(","), 1):
        text = text.replace(f"http://127.0.0.1:800{number}", url)
    script = "".join(block for block in blocks(text, "sh") if block.startswith("curl "))
    assert script
    run = subprocess.run(["bash", "-c", CURL + script], capture_output=True, check=True, text=True)
    errors = [json.loads(line) for line in run.stdout.splitlines() if line.startswith('{"type":')]
    assert not [error for error in errors if error["code"] in MISUNDERSTOOD]
