"""Helpers that run the backup and restore commands in the test process."""

from pathlib import Path

from click.testing import CliRunner, Result

from raftkv.cli import main
from tests.support.backup.files import CLUSTER
from tools.harness.waiting import DEADLINE_S


def run_cli(*arguments: object) -> Result:
    """Run a command with a timeout that is long enough for a busy machine."""
    return CliRunner().invoke(main, list(map(str, arguments)), env={"RAFTKV_TIMEOUT": f"{DEADLINE_S}s"})


def run_backup(path: Path, *arguments: str, endpoints: str) -> Result:
    return run_cli("backup", path, *arguments, "--endpoints", endpoints)


def run_restore(
    file: Path, data_dir: Path, *arguments: object, node: str = "n1", cluster: str = CLUSTER
) -> Result:
    node_options = ("--data-dir", data_dir, "--id", node, "--cluster", cluster)
    return run_cli("restore", file, *node_options, *arguments)
