#!/usr/bin/env bash
# With CPython 3.11 (seen with 3.11.2) on glibc 2.36, a program that keeps building the same short-lived path grows in
# steps. pathlib interns each name. The name leaves the table of interned strings with the path, but its entry stays
# used, so the table is reallocated at regular intervals, even if the number of strings is constant.
#
# The first reallocation doubles the table. The second frees a mapped table, which raises malloc's mmap threshold above
# the table's size. So the third and the fourth take their tables from the heap, where the freed one stays resident.
# Nothing happens if another path keeps the name alive. The script uses the system's Python, and installs nothing.
#
# Seen:
#   name kept alive: no growth
#   name short-lived: +0.9 MiB in reallocation 1, +1.8 MiB in reallocation 4
set -euo pipefail
seen=$(python3.11 -I -S - <<'PYTHON'
import sys
from pathlib import Path

# A table with 131,072 slots has this many entries.
ENTRIES = 87_381
# About as many strings as a large program interns. The interpreter adds a few thousand.
STRINGS = 30_000


def anonymous_mib():
    with open("/proc/self/smaps_rollup") as file:
        return int(file.read().partition("Anonymous:")[2].split()[0]) / 1024


def find_steps():
    steps = []
    for number in range(1, 11):
        before = anonymous_mib()
        for _ in range(ENTRIES - STRINGS - 6_000):
            directory / "file.{}".format(0)
        if (growth := anonymous_mib() - before) > 0.5:
            steps.append(f"+{growth:.1f} MiB in reallocation {number}")
    return ", ".join(steps) or "no growth"


strings = [sys.intern(f"name{number}") for number in range(STRINGS)]
kept = Path("file.{}".format(0))
directory = Path("/data")
print("name kept alive:", find_steps())
del kept
print("name short-lived:", find_steps())
PYTHON
)
echo "$seen"
diff <(echo "$seen") - <<'SEEN'
name kept alive: no growth
name short-lived: +0.9 MiB in reallocation 1, +1.8 MiB in reallocation 4
SEEN
