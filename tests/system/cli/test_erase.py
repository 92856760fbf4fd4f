"""Tests for ``raftkv tenant erase``."""

import pytest

from raftkv.cli import confirmation
from raftkv.testing import LocalCluster
from tests.support.cli.run_commands import run_at
from tools.harness.waiting import DEADLINE_S


def test_erase_shows_what_it_removes_and_needs_a_yes(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster(1) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        url = cluster.node("n1").url
        client.tenants.create("acme/")
        for key in ("acme/a", "acme/b", "acme2/a"):
            client.put(key, "1")
        erase = ("tenant", "erase", "acme/")
        assert "would erase acme/: its user and role, 2 keys" in run_at(url, *erase, "--dry-run").output
        assert "Nothing was changed" in run_at(url, *erase).output

        monkeypatch.setattr(confirmation, "_is_stdin_terminal", lambda: True)
        declined = run_at(url, *erase, stdin="n\n")
        assert "2 keys" in declined.output
        assert "can't be undone" in declined.output
        assert len(list(client.scan(""))) == 3

        assert run_at(url, *erase, stdin="y\n").exit_code == 0
        assert [item.key for item in client.scan("")] == ["acme2/a"]
        assert (client.users.list(), client.roles.list()) == ((), ())
        assert "erased acme/: 0 keys" in run_at(url, *erase, "--yes").output
