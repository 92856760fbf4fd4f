"""Tests for the text and HTML reports of a non-linearizable history."""

from raftkv.verify import check, linearizability, read_history, report, revisions
from raftkv.verify.history import Operation
from tests.support.verify.notation import LOST, get, put
from tools.harness.pages import read_doc_page

DOCUMENT = read_doc_page("docs/internals/how-it-is-tested.md")
STALE = [
    put("c1", "a=1", 0, 1, 1),
    put("c1", "b=1", 0, 1, 2),
    put("c2", "a=2", 2, 3, 3),
    put("c4", "a=3", 2, LOST),
    get("c3", "a=1", 4, 5, 1, mod=1),
]


def test_text_report_shows_reason_and_timeline_with_offenders_marked() -> None:
    assert report.render_text(STALE, revisions.check(STALE)).splitlines() == [
        "a response has revision 1, but 3 was returned before its call",
        "",
        "  c1  put a=1  done @1    |-----------|",
        "! c2  put a=2  done @3                            |----------|",
        "  c4  put a=3  unknown                            |~~~~~~~~~~~~~~~~~~~~~~~~~~~~~~~~~~~",
        "! c3  get a    1 mod1 @1                                                 |-----------|",
    ]


def test_documented_history_is_linearizable_and_documented_report_matches_output() -> None:
    blocks = DOCUMENT.split("```")[1::2]
    lines = next(block.removeprefix("json") for block in blocks if block.startswith("json"))
    assert check(read_history(lines.splitlines()))
    assert blocks[-1].lstrip("\n") == report.render_text(STALE, revisions.check(STALE))


def test_linearizability_report_shows_offending_operations_and_longest_valid_order() -> None:
    lines = report.render_text(STALE, linearizability.check(STALE)).splitlines()
    assert lines[0] == "key b'a': no order of its operations explains all results"
    assert [line.split()[1] for line in lines if line.startswith("!")] == ["c2", "c3"]
    assert lines[-2:] == ["the longest order that fits:", "  c1  put a=1  done @1"]


def test_text_report_of_large_history_has_bounded_length_and_width() -> None:
    history: list[Operation] = [put(f"c{n}", f"a={n}{'x' * 100}", n, 1000, n + 1) for n in range(500)]
    history.append(get("r", "a=nobody", 1001, 1002, 500, mod=500))
    verdict = revisions.check(history)
    lines = report.render_text(history, verdict).splitlines()
    assert len(lines) <= report.MAX_SHOWN_OPERATIONS + 5
    assert max(map(len, lines)) < 200


def test_html_report_is_escaped_and_has_one_row_per_operation() -> None:
    history = [put("<c1>", "a=<b>", 0, 1, 1), get("c2", "a=&", 2, 3, 1, mod=1)]
    html = report.render_html(history, revisions.check(history))
    assert "<c1>" not in html
    assert "&lt;c1&gt;" in html
    assert "put a=&lt;b&gt;" in html
    assert html.count("<tr>") == 2
    assert 'class="culprit"' in html
