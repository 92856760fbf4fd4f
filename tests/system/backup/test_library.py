"""Programs save backups with ``raftkv.backup``, without the command line."""

from __future__ import annotations

import io
import re
import subprocess
import sys
from pathlib import Path

from raftkv import Client, backup
from tests.support.api.node import RestNode
from tests.support.backup.files import KEYS, content, started
from tests.support.waiting import DEADLINE_S

PAGE = Path(__file__).parents[3] / "docs" / "operations" / "backups.md"


def test_the_documented_program_needs_no_command_line(node: RestNode, tmp_path: Path) -> None:
    (program,) = re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    program = program.replace('"http://127.0.0.1:8001"', f"{node.url!r}, timeout={DEADLINE_S}")
    # The import system takes None for "not installed".
    without = "import sys; sys.modules.update(dict.fromkeys(['click', 'rich', 'structlog']))\n"
    done = subprocess.run(
        [sys.executable, "-c", without + program], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith(f"{KEYS} keys, ")
    assert len(started(tmp_path / "copy" / "n1").machine.store) == KEYS


def test_a_backup_is_saved_to_an_open_file(node: RestNode) -> None:
    file = io.BytesIO()
    with Client(node.url, timeout=DEADLINE_S) as client:
        saved = backup.save(client, file)
    assert file.getvalue() == content(node.service.machine)
    assert (saved["file"], saved["keys"], saved["bytes"]) == (None, KEYS, file.tell())
