"""The pytest command-line options for simulated tests.

The plugin stores them in ``current``. It imports this module on every pytest run, so imports must stay cheap.
"""

import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

# A replay spec includes the Python version, because each version schedules tasks differently.
PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"


class ReplaySpec(NamedTuple):
    """A simulated run to replay. The text ``17:2,5@python3.15`` means seed 17 with only faults 2 and 5."""

    seed: int
    # The numbers of the faults to inject, or None for all faults.
    fault_numbers: frozenset[int] | None = None

    @classmethod
    def parse(cls, text: str) -> ReplaySpec:
        """Parse a replay spec. Raise ``ValueError`` if it is malformed or from another Python version."""
        # The format is SEED[:FAULTS][@pythonVERSION], where FAULTS is "none" or comma-separated numbers.
        match = re.fullmatch(r"([0-9]+)(?::(none|[0-9]+(?:,[0-9]+)*))?(?:@python([0-9.]+))?", text)
        if match is None:
            raise ValueError(
                f"{text!r} can't be replayed: give a seed, or a value from a failure report, such as "
                f"17:2,5@python{PYTHON_VERSION}"
            )
        seed, faults, python_version = match.groups(default="")
        if python_version not in ("", PYTHON_VERSION):
            raise ValueError(
                f"this run is from Python {python_version}, and may differ with {PYTHON_VERSION}. "
                f"Use Python {python_version}, or leave out @python{python_version}"
            )
        if not faults:
            return cls(int(seed), fault_numbers=None)
        # "none" contains no digits, so it yields the empty set.
        return cls(int(seed), frozenset(map(int, re.findall("[0-9]+", faults))))

    def __str__(self) -> str:
        if self.fault_numbers is None:
            faults = ""
        else:
            numbers = ",".join(map(str, sorted(self.fault_numbers)))
            faults = f":{numbers or 'none'}"
        return f"{self.seed}{faults}@python{PYTHON_VERSION}"


def _print_to_stderr(line: str) -> None:
    sys.stderr.write(f"{line}\n")


@dataclass(slots=True)
class SimulationOptions:
    """The ``--raftkv-*`` options of pytest. Unless None, each overrides its counterpart in ``simulate``."""

    # The number of seeds to run per test.
    seed_count: int | None = None
    replay: ReplaySpec | None = None
    # The directory to which a run's trace and history are written.
    record_dir: str | None = None
    # The pytest argument (``path::name``) that selects the running test. Empty unless that test is simulated.
    test_selector: str = ""
    # Shows a line about the progress of a long simulation.
    show_progress: Callable[[str], None] = _print_to_stderr


current = SimulationOptions()
