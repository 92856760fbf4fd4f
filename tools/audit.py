"""Check the pinned requirements on standard input for known vulnerabilities, with pip-audit.

Exit codes: 0 if none are known, 1 if some are, 3 if some packages couldn't be checked.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

EXIT_UNCHECKED = 3
DEADLINE_S = 120.0


def report_vulnerabilities(packages: list[dict[str, Any]]) -> int:
    """Print pip-audit's findings, and return the exit code."""
    for package in packages:
        for vulnerability in package.get("vulns", ()):
            fixed = ", ".join(vulnerability["fix_versions"]) or "no release"
            print(f"{package['name']} {package['version']}: {vulnerability['id']}, fixed in {fixed}")
    if any(package.get("vulns") for package in packages):
        return 1
    if unknown := [package["name"] for package in packages if "skip_reason" in package]:
        names = "any package" if len(unknown) == len(packages) else ", ".join(unknown)
        print(f"The vulnerability database doesn't know {names}")
        return EXIT_UNCHECKED
    print(f"No known vulnerabilities in {len(packages)} packages")
    return 0


def main() -> int:
    options = ("--require-hashes", "--disable-pip", "--progress-spinner=off", "--format=json")
    with tempfile.TemporaryDirectory(prefix="raftkv-audit-") as directory:
        input_path = Path(directory, "requirements.txt")
        output_path = Path(directory, "found.json")
        input_path.write_text(sys.stdin.read())
        command = [sys.executable, "-m", "pip_audit", *options, "-r", str(input_path), "-o", str(output_path)]
        try:
            result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
            message = result.stderr.strip()
        except subprocess.TimeoutExpired:
            message = f"no response within {DEADLINE_S:.0f} s"
        if output_path.exists():
            return report_vulnerabilities(json.loads(output_path.read_text())["dependencies"])
    print(f"The vulnerability database can't be reached: {message.splitlines()[-1]}")
    return EXIT_UNCHECKED


if __name__ == "__main__":
    raise SystemExit(main())
