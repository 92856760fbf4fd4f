#!/usr/bin/env bash
# pytest 9.2.0: Config.cwd_relative_nodeid() no longer accepts the text in item.nodeid, as 8.4.2 does. A plugin
# that passes it still works when pytest is started in the root directory, and fails only from another one.
#
# Seen with Python 3.11:
#   8.4.2 from .: sub/test_a.py::test_a
#   8.4.2 from sub: test_a.py::test_a
#   9.2.0 from .: sub/test_a.py::test_a
#   9.2.0 from sub: AttributeError
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
mkdir -p project/sub
echo '[pytest]' >project/pytest.ini
cat >project/sub/test_a.py <<'PYTHON'
def test_a(request):
    try:
        print(request.config.cwd_relative_nodeid(request.node.nodeid))
    except AttributeError:
        print("AttributeError")
PYTHON
for version in 8.4.2 9.2.0; do
  env/bin/pip install -q --disable-pip-version-check "pytest==$version"
  for directory in . sub; do
    echo "$version from $directory: $(cd "project/$directory" && "$work/env/bin/pytest" -qs | sed -n 1p)"
  done
done | tee seen
diff - seen <<'EXPECTED'
8.4.2 from .: sub/test_a.py::test_a
8.4.2 from sub: test_a.py::test_a
9.2.0 from .: sub/test_a.py::test_a
9.2.0 from sub: AttributeError
EXPECTED
