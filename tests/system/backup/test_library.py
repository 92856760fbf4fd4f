"""Tests for using ``raftkv.backup`` as a library."""

import io
import re
import subprocess
import sys
from pathlib import Path

from raftkv import Client, backup
from tests.support.api.node import RestNode
from tests.support.backup.files import SAMPLE_KEY_COUNT, encode_backup, load_restored_state
from tools.harness.waiting import DEADLINE_S

PAGE = Path(__file__).parents[3] / "docs" / "operations" / "backups.md"


def test_documented_backup_example_runs_without_cli_dependencies(node: RestNode, tmp_path: Path) -> None:
    (program,) = re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    program = program.replace('"http://127.0.0.1:8001"', f"{node.url!r}, timeout={DEADLINE_S}")
    # None in sys.modules makes an import fail.
    prelude = "import sys; sys.modules.update(dict.fromkeys(['click', 'rich', 'structlog']))\n"
    result = subprocess.run(
        [sys.executable, "-c", prelude + program], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.startswith(f"{SAMPLE_KEY_COUNT} keys, ")
    assert len(load_restored_state(tmp_path / "copy" / "n1").machine.store) == SAMPLE_KEY_COUNT


def test_save_writes_backup_to_file_object(node: RestNode) -> None:
    file = io.BytesIO()
    with Client(node.url, timeout=DEADLINE_S) as client:
        saved = backup.save(client, file)
    assert file.getvalue() == encode_backup(node.service.machine, with_history=False)
    assert (saved["file"], saved["keys"], saved["bytes"]) == (None, SAMPLE_KEY_COUNT, file.tell())
