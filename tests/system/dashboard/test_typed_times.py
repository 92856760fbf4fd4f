"""Tests that the dashboard reads a time as the command line does."""

from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.sync_api import Page

from raftkv.testing import LocalCluster
from tests.support.typed_times import INVALID_TIMES, TIMES_IN_TOKYO
from tools.harness.browser import click, expect_text

pytestmark = pytest.mark.deep

# It is 05:00 on March 5 in Tokyo.
NOW = datetime(2025, 3, 4, 20, tzinfo=UTC)
TIMES_OF_DAY = {
    "4:20": "2025-03-04T19:20:00.000Z",
    "04:20:30,5": "2025-03-04T19:20:30.500Z",
    "09:20Z": "2025-03-04T09:20:00.000Z",
    "01:00+05:30": "2025-03-04T19:30:00.000Z",
}


def preview(page: Page, text: str) -> None:
    page.get_by_label("Return to").fill(text)
    click(page, "Preview")


def fetch_sent_time(page: Page, text: str) -> str:
    with page.expect_response("**/v1/diff?*") as response:
        preview(page, text)
    return parse_qs(urlsplit(response.value.url).query)["from"][0]


def test_rollback_reads_times_as_the_command_line_does(page: Page, tmp_path: Path) -> None:
    with LocalCluster(1, directory=tmp_path) as cluster:
        page.context.new_cdp_session(page).send("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Tokyo"})
        page.clock.set_fixed_time(NOW)
        page.goto(f"{cluster.nodes[0].url}/ui#keys?prefix=app/")
        click(page, "Undo changes …")
        expected = TIMES_IN_TOKYO | TIMES_OF_DAY | {"10m": "10m", "0920": "0920"}
        assert {text: fetch_sent_time(page, text) for text in expected} == expected
        for text in INVALID_TIMES:
            preview(page, text)
            expect_text(page, f"'{text}' is not a point in time")
        preview(page, "9:20")
        expect_text(page, "9:20 is in the future")
        preview(page, "0920")
        expect_text(page, "for a time, write 09:20, and for a revision, 920")
