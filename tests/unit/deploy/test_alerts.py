"""Tests that each alert in ``deploy/alerts.yml`` is documented and is named in the ``promtool`` tests."""

import re

import yaml

from tools.harness.pages import extract_section, read_doc_page


def alerts() -> set[str]:
    document = yaml.safe_load(read_doc_page("deploy/alerts.yml"))
    return {rule["alert"] for group in document["groups"] for rule in group["rules"]}


def test_every_alert_has_runbook_entry() -> None:
    runbook = extract_section(read_doc_page("docs/operations/troubleshooting.md"), "Alerts")
    assert set(re.findall(r"^\| `(\w+)` \|", runbook, re.MULTILINE)) == alerts()


def test_every_alert_is_named_in_promtool_tests() -> None:
    cases = read_doc_page("tests/system/deploy/alerts_test.yml") + read_doc_page(
        "tests/system/deploy/test_alerts.py"
    )
    assert set(re.findall(r'"(Raftkv\w+)"', cases)) == alerts()
