#!/usr/bin/env bash
# mypy 2.5.0: in a dataclass that mypyc compiles, plain annotations survive, but a union becomes the class "type", and
# a generic loses its arguments. So code that picks a decoder by annotation works for most fields, and silently picks
# the wrong one for "str | None". What remains of https://github.com/python/mypy/issues/11330. Needs a C compiler.
#
# Seen:
#   interpreted: <class 'int'>; str | None; list[int]
#   compiled: <class 'int'>; <class 'type'>; <class 'list'>
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install -q --disable-pip-version-check mypy==2.5.0 setuptools==80.9.0
cat >orders.py <<'PYTHON'
from dataclasses import dataclass


@dataclass
class Order:
    number: int
    note: str | None
    items: list[int]
PYTHON
show() { env/bin/python -c "import orders, typing; print(*typing.get_type_hints(orders.Order).values(), sep='; ')"; }
{
  echo "interpreted: $(show)"
  env/bin/mypyc orders.py >log 2>&1
  echo "compiled: $(show)"
} | tee seen
diff - seen <<'EXPECTED'
interpreted: <class 'int'>; str | None; list[int]
compiled: <class 'int'>; <class 'type'>; <class 'list'>
EXPECTED
