#!/usr/bin/env bash
# mypy 2.5.0: in a class that mypyc compiles with native_class=False, "other_name = method" doesn't find the method.
# It looks among the globals of the module instead. If a function there has the same name, the compiled class silently
# uses that one. Otherwise, importing the module raises KeyError. mypyc reports nothing. Needs a C compiler.
#
# Seen:
#   interpreted: the method
#   compiled: the function
#   compiled, without the function: KeyError: 'close'
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install -q --disable-pip-version-check mypy==2.5.0 setuptools==80.9.0
cat >alone.py <<'PYTHON'
from mypy_extensions import mypyc_attr


@mypyc_attr(native_class=False)
class Door:
    def close(self) -> str:
        return "the method"

    shut = close
PYTHON
{ printf 'def close(door: object) -> str:\n    return "the function"\n'; cat alone.py; } >both.py
shut() { env/bin/python -c "import $1; print($1.Door.shut($1.Door()))" 2>&1 | tail -1 || true; }
{
  echo "interpreted: $(shut both)"
  env/bin/mypyc alone.py both.py >log 2>&1
  echo "compiled: $(shut both)"
  echo "compiled, without the function: $(shut alone)"
} | tee seen
diff - seen <<'EXPECTED'
interpreted: the method
compiled: the function
compiled, without the function: KeyError: 'close'
EXPECTED
