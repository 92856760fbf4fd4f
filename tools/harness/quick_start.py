"""Runs the steps of the README's quick start, and compares their output with what the README shows.

It needs only the standard library. As a program, it runs the steps with Docker. Its arguments are the command
for Compose, and the first of the three ports that Compose will publish.
"""

import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from tools.harness.pages import ROOT, extract_section, read_doc_page

SECTION = extract_section(read_doc_page("README.md"), "Quick start")
_STEP_PATTERN = re.compile(r"```sh\n(.*?)```\n(?:\n```text\n(.*?)```)?", re.DOTALL)


class Step(NamedTuple):
    """A block of commands, and its standard output, in which "…" stands for any text."""

    commands: str
    output: str

    def run(self, replacements: Mapping[str, str], directory: Path = ROOT) -> None:
        """Run the commands, with each pattern in ``replacements`` replaced. Raises ``AssertionError``."""
        commands = self.commands
        for pattern, replacement in replacements.items():
            commands = re.sub(pattern, replacement, commands)
        output = subprocess.run(
            ["bash", "-ec", commands], cwd=directory, stdout=subprocess.PIPE, text=True, check=True
        ).stdout
        expected = ".*".join(map(re.escape, self.output.split("…")))
        assert re.fullmatch(expected, output, re.DOTALL), f"{commands}printed:\n{output}not:\n{self.output}"


STEPS = [Step(commands, output or "…") for commands, output in _STEP_PATTERN.findall(SECTION)]


def run_with_docker(compose: str, first_port: int) -> None:
    ports = {f":{8001 + offset}": f":{first_port + offset}" for offset in range(3)}
    replacements = {**ports, "docker compose": compose}
    if compose == "docker-compose":
        # The README says to give the nodes a few seconds.
        ready = f"curl -fs --retry 60 --retry-all-errors http://127.0.0.1{ports[':8001']}/readyz"
        replacements["--wait"] = f"-d; {ready}"
    for step in STEPS:
        step.run(replacements)


if __name__ == "__main__":
    run_with_docker(sys.argv[1], int(sys.argv[2]))
