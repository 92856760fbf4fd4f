"""Tests for the golden script excerpts and the timings in "Raft in ten minutes"."""

import re

import pytest

from raftkv.consensus.types import RaftTiming
from tools.harness.pages import read_doc_page

PAGE = read_doc_page("docs/raft.md")
EXCERPTS = re.findall(r'```text title="(.*?)"\n(.*?)```', PAGE, re.DOTALL)


def test_every_code_block_is_text_block_with_title() -> None:
    assert len(EXCERPTS) == PAGE.count("```") / 2 > 0


@pytest.mark.parametrize(("script", "excerpt"), EXCERPTS, ids=[script for script, _ in EXCERPTS])
def test_excerpt_matches_golden_script_except_at_ellipses(script: str, excerpt: str) -> None:
    pattern = r"(?:.*\n)+".join(re.escape(part) for part in excerpt.split("...\n"))
    assert re.search(f"^{pattern}", read_doc_page(script), re.MULTILINE), (
        f"{script} has changed: update docs/raft.md"
    )


def test_documented_heartbeat_and_election_timeouts_match_defaults() -> None:
    timing = RaftTiming()
    text = " ".join(PAGE.split())
    assert f"every {timing.heartbeat_ms:g} ms" in text
    assert f"between {timing.election_timeout_min_ms:g} and {timing.election_timeout_max_ms:g} ms" in text
