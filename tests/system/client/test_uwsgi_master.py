"""In uWSGI's master, a client avoids threads of its own. ``scripts/e2e web-servers`` has the real one."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from raftkv import Client
from raftkv.client.runtime import threads
from raftkv.testing import LocalCluster
from tests.support.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def master(raftkv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(masterpid=os.getpid))


def test_a_view_and_its_callback_need_no_thread(
    raftkv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[Callable[[], object]] = []
    calls: list[list[str]] = []

    # With one endpoint, no request is hedged on a busy machine.
    with Client(raftkv_cluster.leader().url, timeout=DEADLINE_S) as client:
        monkeypatch.setattr(threads, "start_thread", started.append)
        client.put("resting/a", "1")
        view = client.view("resting/")
        view.on_change(lambda items: calls.append(list(items)))
        assert (view.value("resting/a"), calls, started) == (b"1", [["resting/a"]], [])


def test_a_view_follows_its_keys_if_the_program_waits_for_that(raftkv_cluster: LocalCluster) -> None:
    with raftkv_cluster.client(timeout=DEADLINE_S) as client, client.view("awaited/") as view:
        assert not view.is_current
        view.wait_for(client.put("awaited/a", "1").revision, DEADLINE_S)
        assert view.value("awaited/a") == b"1"
