"""``raftkv status``: the table, JSON, ``--discover`` and ``--watch``."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftkv import Client
from raftkv.cli import main
from tests.support.cli.stub import CUT, HANG, Stub, dead_url, problem, running
from tests.unit.cli.test_observation import report


def run(*arguments: str, endpoints: str) -> Result:
    return CliRunner().invoke(main, ["status", *arguments, "--endpoints", endpoints])


def leader() -> Stub:
    return Stub("n1", status=report("n1", "leader", 3, "n1"))


def follower(**more: Any) -> Stub:
    return Stub("n2", status=report("n2", "follower", 3, "n1"), **more)


def test_a_line_a_node_dead_ones_too() -> None:
    with running(follower(), leader(), Stub(fail=CUT), Stub(fail=HANG)) as (two, one, cut, mute):
        endpoints = f"{two.url},{one.url},{cut.url},{mute.url},{dead_url()}"
        result = run("--timeout", "2s", endpoints=endpoints)  # the others need time on a busy machine
        assert result.exit_code == 0
        rows = [line.split()[:2] for line in result.stdout.splitlines()]
        assert rows[:3] == [["NODE", "ROLE"], ["n1", "leader"], ["n2", "follower"]]
        assert [row[1] for row in rows[3:]] == ["unreachable"] * 3


def test_who_waits_for_initial_members_or_is_rejected_says_so() -> None:
    waits = Stub(
        "n2", status={"node": "n2", "role": "bootstrapping", "waiting_for": {"n3": "connection refused"}}
    )
    rejected = report("n4", "follower", 3, None) | {"rejected_by": {"n1": "older copy"}}
    with running(leader(), waits, Stub("n4", status=rejected)) as nodes:
        result = run(endpoints=",".join(node.url for node in nodes))
        assert result.stderr.splitlines() == [
            "n2 is waiting for n3: connection refused",
            "n4 is rejected by n1: older copy",
        ]
        assert len(result.stdout.splitlines()) == 4


@pytest.mark.parametrize(("used", "is_shown"), [(900, False), (950, True)])
def test_a_store_that_is_nearly_full(used: int, is_shown: bool) -> None:
    quota = {"store_bytes": used, "quota_bytes": 1000, "quota_member": "n2"}
    with running(Stub("n1", status=report("n1", "leader", 3, "n1") | quota)) as (node,):
        warning = "The store uses 95% of its quota of 1,000 bytes: delete keys, or give n2 more memory\n"
        assert run("--timeout", "5s", endpoints=node.url).stderr == warning * is_shown


@pytest.mark.parametrize(("found", "files"), [(0, []), (1, []), (1, ["wal.log"])])
def test_damage_is_shown(found: int, files: list[str]) -> None:
    damage = {"damage": {"found": found, "files": files}}
    with running(Stub("n1", status=report("n1", "leader", 3, "n1") | damage)) as (node,):
        said = run("--timeout", "5s", endpoints=node.url).stderr
    assert ("n1 has found damaged files" in said, "hasn't replaced" in said) == (bool(found), bool(files))


def test_initial_members_that_wait_are_not_taken_for_a_lost_majority() -> None:
    waits = Stub(
        "n1", status={"node": "n1", "role": "bootstrapping", "waiting_for": {"n3": "connection refused"}}
    )
    with running(waits, Stub("n2", status=report("n2", "follower", 3, None))) as (one, two):
        result = run(endpoints=f"{one.url},{dead_url()}")
        assert result.exit_code == 4
        assert "no leader: the cluster isn't created yet" in result.stderr
        assert "a majority of the nodes is unreachable" in run(endpoints=f"{one.url},{two.url}").stderr


def test_json_has_what_the_nodes_said() -> None:
    dead = dead_url()
    with running(leader()) as (one,):
        first, second = json.loads(run("--output", "json", endpoints=f"{one.url},{dead}").stdout)
        assert first == {"endpoint": one.url, "reachable": True, **one.status}
        assert second == {"endpoint": dead, "reachable": False, "node": None, "error": "connection refused"}


def test_exit_codes() -> None:
    with running(follower()) as (two,):
        assert run(endpoints=two.url).exit_code == 0, "it follows n1"
        two.status = report("n2", "follower", 3, None)
        assert run(endpoints=two.url).exit_code == 4
    assert run(endpoints=dead_url()).exit_code == 1


def test_a_rejected_request_is_explained() -> None:
    with running(Stub(fail=problem(400, "bad_request", "this port expects TLS", "not_applied"))) as (one,):
        assert "this port expects TLS" in run(endpoints=one.url).stdout


def test_a_narrow_terminal_shows_the_whole_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.cli.admin.status.on_terminal", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    reason = "this port expects TLS: use https:// instead of http:// in the endpoints"
    with running(leader(), Stub(fail=problem(400, "bad_request", reason, "not_applied"))) as (one, two):
        shown = run("--timeout", "30s", endpoints=f"{one.url},{two.url}").stdout
    assert f"{two.url} is unreachable: {reason}" in " ".join(shown.split())


def test_missing_credentials_are_not_taken_for_a_stopped_cluster() -> None:
    with running(Stub(fail=problem(401, "unauthenticated", "send a token", "not_applied"))) as (one,):
        result = run(endpoints=f"{dead_url()},{one.url}")
    assert (result.exit_code, result.output) == (
        1,
        "Error: send a token. To send a token, use --token-file\n",
    )


def test_discover_asks_the_advertised_urls_too() -> None:
    with running(leader(), follower()) as (one, two):
        two.members = [
            {"node": "n1", "url": one.url},
            {"node": "n2", "url": "http://n2.example:8001"},
            {"node": "n3", "url": None},
        ]
        two.status["url"] = "http://n2.example:8001"  # not the one that is asked
        nodes = json.loads(run("--discover", "--output", "json", endpoints=two.url).stdout)
        assert [node["node"] for node in nodes] == ["n2", "n1"]
        assert len(json.loads(run("--output", "json", endpoints=two.url).stdout)) == 1


def test_discover_sends_no_credentials_without_tls() -> None:
    with running(Stub(members=[{"url": "http://a:1"}, {"url": "https://b:1"}])) as (node,):
        with Client([node.url, "https://c:1"], learn=False) as client:
            assert client.nodes.urls() == (node.url, "https://c:1", "https://b:1")
        with Client(node.url, learn=False) as client:
            assert client.nodes.urls() == (node.url, "http://a:1", "https://b:1")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_watch_in_a_pipe_tells_events_until_it_is_stopped(number: signal.Signals) -> None:
    with running(leader(), follower()) as (one, two):
        with subprocess.Popen(
            [sys.executable, "-m", "raftkv", "status", "--watch", "--endpoints", f"{one.url},{two.url}"],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, "PYTHONUNBUFFERED": "1"},
        ) as watch:
            assert watch.stdout is not None
            assert watch.stderr is not None
            assert watch.stdout.readline().endswith(b"n1 is the leader, term 3\n")
            two.status = report("n2", "leader", 4, "n2")
            assert b"n2 is the leader, term 4 (n1 was last seen" in watch.stdout.readline()
            one.fail = CUT
            assert b"n1 doesn't respond: the connection was closed" in watch.stdout.readline()
            watch.send_signal(number)
            assert watch.stdout.read() == b""
            assert watch.stderr.read() == b""
        assert watch.returncode == 0
