"""Tests that the client avoids threads in uWSGI's master. ``scripts/e2e web-servers`` runs real uWSGI."""

import os
import sys
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from raftkv import Client
from raftkv.client.runtime import threads
from raftkv.testing import LocalCluster
from tools.harness.waiting import DEADLINE_S, block_until


@pytest.fixture(autouse=True)
def master(raftkv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(masterpid=os.getpid))


def test_view_and_callback_start_no_thread_in_uwsgi_master(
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


def test_view_catches_up_on_wait_for_in_uwsgi_master(raftkv_cluster: LocalCluster) -> None:
    with raftkv_cluster.client(timeout=DEADLINE_S) as client, client.view("awaited/") as view:
        assert not view.is_current
        view.wait_for(client.put("awaited/a", "1").revision, DEADLINE_S)
        assert view.value("awaited/a") == b"1"


def test_watch_keeps_no_thread_between_reads_in_uwsgi_master(raftkv_cluster: LocalCluster) -> None:
    with raftkv_cluster.client(timeout=DEADLINE_S) as client, client.watch("watched") as watch:
        for _ in range(3):
            assert client.put("watched", "1").revision == next(watch).revision
            # The thread ends without another batch, which would be a progress report.
            block_until(lambda: watch._buffer._fetch_task is None or watch._buffer._fetch_task.done())
            assert not watch._buffer._items
