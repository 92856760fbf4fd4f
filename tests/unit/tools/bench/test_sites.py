"""Tests that docs/operations/sites.md matches the measurements of ``scripts/bench sites``."""

from __future__ import annotations

from tools.bench.sites import PAGE, PROBES, SETTINGS, format_table


def test_sites_page_recommends_benchmarked_settings() -> None:
    for round_trip_ms, (options, lease_option) in SETTINGS.items():
        cell = f"`{options}`" if options else "none"
        assert f"| up to {round_trip_ms} ms | {cell} | `{lease_option}` |" in PAGE.read_text()


def test_sites_page_has_row_for_each_benchmarked_request_type() -> None:
    for probe in PROBES:
        assert f"| {probe.title} | another site |" in PAGE.read_text()


def test_latency_table_has_column_for_each_site_layout() -> None:
    columns = {"three": {("write", "here"): 1234.4}, "two": {("write", "here"): 2.6}}
    assert format_table(columns).splitlines() == [
        "| milliseconds | client at | three | two |",
        "|---|---|--:|--:|",
        "| write | here | 1,234 | 3 |",
    ]
