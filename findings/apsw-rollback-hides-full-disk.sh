#!/usr/bin/env bash
# APSW 3.55.0.0: when the database is full, SQLite may roll the transaction back by itself. `with connection`
# then tries to roll back, too, and raises the error of that attempt. So `except apsw.FullError` doesn't match.
# A limit of pages stands in for a full disk here.
#
# Seen:
#   raised: SQLError: cannot rollback - no transaction is active
#   context: FullError
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install -q --disable-pip-version-check apsw==3.55.0.0
env/bin/python - <<'PYTHON' | tee seen
import apsw

sql = apsw.Connection("database")
sql.execute("CREATE TABLE t (value); PRAGMA max_page_count = 2").fetchall()
try:
    with sql:
        sql.execute("INSERT INTO t VALUES (?)", (bytes(100_000),))
except apsw.Error as error:
    print(f"raised: {type(error).__name__}: {error}")
    print(f"context: {type(error.__context__).__name__}")
PYTHON
diff - seen <<'EXPECTED'
raised: SQLError: cannot rollback - no transaction is active
context: FullError
EXPECTED
