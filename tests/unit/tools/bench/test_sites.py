"""Tests that the docs match the settings and measurements of ``scripts/bench sites``."""

from tools.bench.sites import PROBES, SETTINGS, format_table
from tools.harness.pages import read_doc_page


def test_sites_page_recommends_benchmarked_settings() -> None:
    page = read_doc_page("docs/operations/sites.md")
    for round_trip_ms, (options, lease_option) in SETTINGS.items():
        cell = f"`{options}`" if options else "none"
        assert f"| up to {round_trip_ms} ms | {cell} | `{lease_option}` |" in page


def test_benchmarks_page_has_row_for_each_request_type() -> None:
    page = read_doc_page("docs/reference/benchmarks.md")
    for probe in PROBES:
        assert f"| {probe.title} | another site |" in page


def test_latency_table_has_column_for_each_site_layout() -> None:
    columns = {"three": {("write", "here"): 1234.4}, "two": {("write", "here"): 2.6}}
    assert format_table(columns).splitlines() == [
        "| milliseconds | client at | three | two |",
        "|---|---|--:|--:|",
        "| write | here | 1,234 | 3 |",
    ]
