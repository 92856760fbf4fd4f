"""The configuration that ``raftkv serve`` derives from its options."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.config import Config

CLUSTER = ("--cluster", "n1=127.0.0.1:9001,n2=10.0.0.2:9002")


@pytest.mark.parametrize(
    ("arguments", "variable", "expected"),
    [
        (CLUSTER, None, "127.0.0.1:9002"),
        ((*CLUSTER, "--peer-listen", "127.0.0.1:9001"), None, "127.0.0.1:9001"),
        (CLUSTER, "0.0.0.0:9000", "0.0.0.0:9000"),
        (("--join", "http://127.0.0.1:1"), None, "127.0.0.1:9001"),
    ],
    ids=["from --cluster", "option", "environment", "joining"],
)
def test_the_peer_port(
    monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], variable: str | None, expected: str
) -> None:
    served: list[Config] = []
    monkeypatch.setattr("raftkv.server.process.serve", served.append)
    monkeypatch.setattr("raftkv.base.logs.configure", lambda *_, **__: None)
    line = ["serve", "--id", "n2", "--data-dir", "unused", *arguments]
    result = CliRunner().invoke(main, line, env={"RAFTKV_PEER_LISTEN": variable})
    assert result.exit_code == 0, result.output
    assert [str(config.peer_listen) for config in served] == [expected]
