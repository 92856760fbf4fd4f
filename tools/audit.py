"""Look up known vulnerabilities of the pinned requirements on standard input, with pip-audit.

Exit codes: 0 none are known, 1 some are, 3 the database couldn't be asked about all packages.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

UNCHECKED = 3
DEADLINE_S = 120.0


def report(packages: list[dict[str, Any]]) -> int:
    """Print what pip-audit found. Returns the exit code."""
    for package in packages:
        for found in package.get("vulns", ()):
            fixed = ", ".join(found["fix_versions"]) or "no release"
            print(f"{package['name']} {package['version']}: {found['id']}, fixed in {fixed}")
    if any(package.get("vulns") for package in packages):
        return 1
    if unknown := [package["name"] for package in packages if "skip_reason" in package]:
        names = "any package" if len(unknown) == len(packages) else ", ".join(unknown)
        print(f"The vulnerability database doesn't know {names}")
        return UNCHECKED
    print(f"No known vulnerabilities in {len(packages)} packages")
    return 0


def main() -> int:
    options = ("--require-hashes", "--disable-pip", "--progress-spinner=off", "--format=json")
    with tempfile.TemporaryDirectory(prefix="raftkv-audit-") as directory:
        wanted = Path(directory, "requirements.txt")
        found = Path(directory, "found.json")
        wanted.write_text(sys.stdin.read())
        command = [sys.executable, "-m", "pip_audit", *options, "-r", str(wanted), "-o", str(found)]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
            message = done.stderr.strip()
        except subprocess.TimeoutExpired:
            message = f"no response within {DEADLINE_S:.0f} s"
        if found.exists():
            return report(json.loads(found.read_text())["dependencies"])
    print(f"The vulnerability database can't be reached: {message.splitlines()[-1]}")
    return UNCHECKED


if __name__ == "__main__":
    raise SystemExit(main())
