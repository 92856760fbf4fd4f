"""Tests that the curl commands in the user guides are valid API requests."""

import json
import shutil
import subprocess

import pytest

from tools.harness.pages import find_code_blocks, read_doc_page

INVALID_REQUEST_CODES = ("bad_request", "not_found", "method_not_allowed", "unsupported_media_type")
# Streams and long polls stay open, so curl times out and exits with 28.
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


@pytest.mark.parametrize("page", ["consistency", "locks", "transactions", "watches"])
def test_curl_commands_in_guides_are_valid_api_requests(page: str, raftkv_endpoints: str) -> None:
    """Other errors are allowed, because some commands depend on earlier responses, such as a lease ID."""
    text = read_doc_page(f"docs/guide/{page}.md")
    for number, url in enumerate(raftkv_endpoints.split(","), 1):
        text = text.replace(f"http://127.0.0.1:800{number}", url)
    script = "".join(block for block in find_code_blocks(text, "sh") if block.startswith("curl "))
    assert script
    run = subprocess.run(["bash", "-c", CURL + script], capture_output=True, check=True, text=True)
    errors = [json.loads(line) for line in run.stdout.splitlines() if line.startswith('{"type":')]
    assert not [error for error in errors if error["code"] in INVALID_REQUEST_CODES]
