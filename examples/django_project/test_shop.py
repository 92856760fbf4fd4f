import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import call_command
from django.test import Client

import raftkv
from shop.config import config


@pytest.fixture(autouse=True)
def settings_from_git(raftkv_client: raftkv.Client) -> None:
    """Start each test with a store that holds only the settings from settings.yaml."""
    sync = [sys.executable, "-m", "raftkv", "sync", "config/", "settings.yaml", "--yes"]
    subprocess.run(sync, cwd=Path(__file__).parent, check=True)
    config.view.wait_for(raftkv_client.read("config/greeting").revision)


def test_a_setting_changes_without_a_restart(client: Client, raftkv_client: raftkv.Client) -> None:
    assert client.get("/").json() == {"greeting": "Welcome to the shop"}
    config.view.wait_for(raftkv_client.put("config/greeting", "Sale!").revision)
    assert client.get("/").json() == {"greeting": "Sale!"}


def test_an_order_gets_its_invoice(client: Client) -> None:
    url = client.post("/order/2").json()["invoice"]
    assert client.get(url).json() == {"status": "READY"}
    call_command("raftkv_worker", "--until-empty")
    assert client.get(url).json() == {"status": "SUCCESSFUL", "total_cents": 900}


def test_the_sixth_order_is_refused(client: Client) -> None:
    assert [client.post("/order/1").status_code for _ in range(6)] == [202] * 5 + [429]


def test_the_settings_and_the_schedule_pass_the_checks() -> None:
    call_command("check")
