"""The unit for systemd, and the configuration file that ``docs/operations/cluster.md`` gives for it."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.node import serve

ROOT = Path(__file__).parents[3]
UNIT = ROOT / "deploy" / "raftkv.service"
MAX_EXPOSURE = 2.0  # of 10
needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze isn't installed (Debian: systemd)"
)


def analyze(*arguments: str | Path) -> str:
    """The output. Fails if ``systemd-analyze`` finds a fault."""
    command = ["systemd-analyze", "--no-pager", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@needs_systemd
def test_the_unit_is_hardened() -> None:
    analyze("security", "--offline=yes", f"--threshold={MAX_EXPOSURE * 10:.0f}", UNIT)


@needs_systemd
def test_systemd_knows_all_settings(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/raftkv/bin/raftkv", "/bin/true"))
    assert UNIT.name not in analyze("verify", unit)


def test_the_configuration_is_understood(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given: dict[str, object] = {}
    monkeypatch.setattr(serve, "_serve", lambda options, _: given.update(options))
    (toml,) = re.findall(
        r"```toml\n(.*?)```", (ROOT / "docs" / "operations" / "cluster.md").read_text(), re.DOTALL
    )
    file = tmp_path / "raftkv.toml"
    file.write_text(toml)
    (start,) = re.findall(r"^ExecStart=\S+ (.*)", UNIT.read_text(), re.MULTILINE)
    arguments = start.replace("/etc/raftkv.toml", str(file)).split()
    result = CliRunner().invoke(main, arguments, env={"RAFTKV_DATA_DIR": "/var/lib/raftkv"})
    assert result.exit_code == 0, result.output
    assert (given["node_id"], given["data_dir"]) == ("n1", Path("/var/lib/raftkv"))
    assert (given["listen"], given["peer_listen"]) == ("0.0.0.0:8001", "0.0.0.0:9001")
