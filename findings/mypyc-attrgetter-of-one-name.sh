#!/usr/bin/env bash
# mypy 2.5.0: for operator.attrgetter(*names), mypy picks an overload that returns a tuple, whatever the length of
# "names". With one name, attrgetter returns the value itself. The program passes mypy --strict and runs, but compiled
# by mypyc, which checks the inferred type, it raises TypeError. Needs a C compiler.
#
# Seen:
#   mypy: Success: no issues found in 1 source file
#   interpreted: 3.0
#   compiled: TypeError: tuple object expected; got float
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install -q --disable-pip-version-check mypy==2.5.0 setuptools==80.9.0
cat >fields.py <<'PYTHON'
from operator import attrgetter


def show(thing: object, names: list[str]) -> None:
    print(attrgetter(*names)(thing))
PYTHON
show() { env/bin/python -c "import fields; fields.show(3 + 4j, ['real'])" 2>&1 | tail -1 || true; }
{
  echo "mypy: $(env/bin/mypy --strict fields.py)"
  echo "interpreted: $(show)"
  env/bin/mypyc fields.py >log 2>&1
  echo "compiled: $(show)"
} | tee seen
diff - seen <<'EXPECTED'
mypy: Success: no issues found in 1 source file
interpreted: 3.0
compiled: TypeError: tuple object expected; got float
EXPECTED
