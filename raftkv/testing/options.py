"""What pytest's command line says about simulated tests. The plugin sets it, so it must import quickly."""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass
from typing import NamedTuple

# A replay names the version of Python, because each version schedules tasks differently.
PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"


class ReplaySpec(NamedTuple):
    """Identifies a run to repeat. As text, ``17:2,5@python3.11`` is seed 17 with only its faults 2 and 5."""

    seed: int
    # None means all faults.
    faults: frozenset[int] | None = None

    @classmethod
    def parse(cls, text: str) -> ReplaySpec:
        """Parses the text of a run. Raises ``ValueError``."""
        match = re.fullmatch(r"([0-9]+)(?::(none|[0-9]+(?:,[0-9]+)*))?(?:@python([0-9.]+))?", text)
        if match is None:
            raise ValueError(
                f"{text!r} isn't a run: give a seed, or copy a text like 17:2,5@python{PYTHON_VERSION}"
            )
        seed, faults, python = match.groups(default="")
        if python not in ("", PYTHON_VERSION):
            raise ValueError(
                f"this run is from Python {python}, and may differ with {PYTHON_VERSION}. "
                f"Use Python {python}, or leave out @python{python}"
            )
        return cls(int(seed), frozenset(map(int, re.findall("[0-9]+", faults))) if faults else None)

    def __str__(self) -> str:
        faults = "" if self.faults is None else f":{','.join(map(str, sorted(self.faults))) or 'none'}"
        return f"{self.seed}{faults}@python{PYTHON_VERSION}"


@dataclass(slots=True)
class SimulationOptions:
    """Options of pytest's command line, which take precedence over the arguments of ``simulate``."""

    seeds: int | None = None
    replay: ReplaySpec | None = None
    record: str | None = None
    # If the running test is simulated, this is the argument with which pytest selects it.
    test: str = ""


current = SimulationOptions()
