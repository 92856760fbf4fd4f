"""A copy of raftkv whose hot modules are compiled to C by mypyc: what is left of a request's cost without the
interpreter. Only for ``builds.py``: see docs/decisions/2203.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from harness import say
from old_build import REPOSITORY, run_step

HOT_MODULES = {
    "api": "fast_path fast_reads operations outcomes",
    "kv": "commands history machine ordered row state store watch",
    "server": "driver observer",
    "storage": "disk record wal",
    "transport": "network queue wire/codec wire/frames",
}
HOT_PACKAGES = ("consensus", "replica")
_LEFT_OUT = ("__init__", "synod", "types")
# NB: the simulator replaces methods, which compiled classes don't allow.
_SETTINGS = "[mypy]\nignore_missing_imports = True\n[mypy-raftkv.sim.*]\nignore_errors = True\n"


def build_compiled(directory: Path) -> tuple[str, ...]:
    """Compile the copy in ``directory``, and return its command. Takes 3 minutes, and needs a C compiler."""
    say("Compiling raftkv with mypyc")
    package = shutil.copytree(REPOSITORY / "raftkv", directory / "raftkv")
    (directory / "mypy.ini").write_text(_SETTINGS)
    files = [package / part / f"{name}.py" for part, names in HOT_MODULES.items() for name in names.split()]
    for part in HOT_PACKAGES:
        files += [path for path in sorted((package / part).glob("*.py")) if path.stem not in _LEFT_OUT]
    names = [str(path.relative_to(directory)) for path in (*files, package / "histograms.py")]
    run_step(sys.executable, "-m", "mypyc", *names, directory=directory)
    run_step(sys.executable, "-m", "compileall", "-q", str(package))
    return "env", f"PYTHONPATH={directory}", str(Path(sys.executable).with_name("raftkv"))
