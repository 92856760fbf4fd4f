#!/usr/bin/env bash
# SQLite 3.55.0, from APSW 3.55.0.0: the extension cksumvfs notices a flipped bit, but not a page of zeros, whose
# checksum is zero, too. Nor does it verify a last page that is cut short. In both cases, the end of a long value
# is read as zeros, without an error.
#
# Seen:
#   intact: 10000 bytes, of which 0 are zeros
#   flipped bit: IOError
#   page of zeros: 10000 bytes, of which 4084 are zeros
#   short page: 10000 bytes, of which 92 are zeros
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install -q --disable-pip-version-check apsw==3.55.0.0
env/bin/python - <<'PYTHON' | tee seen
import ctypes
from pathlib import Path

import apsw
import apsw.sqlite_extra

apsw.sqlite_extra.load(apsw.Connection(":memory:"), "cksumvfs")
sql, reserved = apsw.Connection("intact", vfs="cksmvfs"), ctypes.c_int(8)
sql.file_control("main", apsw.SQLITE_FCNTL_RESERVE_BYTES, ctypes.addressof(reserved))
sql.execute("PRAGMA page_size = 4096; CREATE TABLE t (value); INSERT INTO t VALUES (?)", (b"x" * 10_000,))
sql.close()
data = Path("intact").read_bytes()
for name, content in {
    "intact": data,
    "flipped bit": data[:-100] + b"y" + data[-99:],
    "page of zeros": data[:-4096] + bytes(4096),
    "short page": data[:-100],
}.items():
    Path(name).write_bytes(content)
    try:
        value = apsw.Connection(name, vfs="cksmvfs").execute("SELECT value FROM t").get
        print(f"{name}: {len(value)} bytes, of which {value.count(0)} are zeros")
    except apsw.Error as error:
        print(f"{name}: {type(error).__name__}")
PYTHON
diff - seen <<'EXPECTED'
intact: 10000 bytes, of which 0 are zeros
flipped bit: IOError
page of zeros: 10000 bytes, of which 4084 are zeros
short page: 10000 bytes, of which 92 are zeros
EXPECTED
