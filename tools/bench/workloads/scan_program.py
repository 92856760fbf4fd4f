"""Print the keys per second of a scan that rewrites every fourth key as it goes: ``scan_program.py URL``.

Each build runs this file with its own Python, so it must import nothing from ``tools``.
"""

import secrets
import sys
import time

import raftkv

KEYS = 100_000
PREFIX = "scanned/"
PUTS_PER_LOAD = 2_000
PUTS_PER_REWRITE = 200
TIMEOUT_S = 60


def measure_scan_rate(url: str) -> float:
    keys = [f"{PREFIX}{number:08}" for number in range(KEYS)]
    new_value = secrets.token_hex(32).encode()
    with raftkv.Client(url, timeout=TIMEOUT_S) as client:
        if client.get(keys[-1]) is None:
            for start in range(0, KEYS, PUTS_PER_LOAD):
                client.batch([raftkv.Put(key, b"x" * 64) for key in keys[start : start + PUTS_PER_LOAD]])
        # Go backwards, so that half of the writes are to keys that the scan hasn't reached yet.
        keys_to_rewrite = keys[::-4]
        scanned_count = 0
        started_s = time.perf_counter()
        for item in client.scan(PREFIX):
            assert item.value != new_value, "the scan shows a later write"
            scanned_count += 1
            if scanned_count % (4 * PUTS_PER_REWRITE) == 0:
                client.batch([raftkv.Put(key, new_value) for key in keys_to_rewrite[:PUTS_PER_REWRITE]])
                del keys_to_rewrite[:PUTS_PER_REWRITE]
        assert scanned_count == KEYS, "the scan has lost or repeated keys"
        return KEYS / (time.perf_counter() - started_s)


if __name__ == "__main__":
    sys.stdout.write(f"{measure_scan_rate(sys.argv[1])}\n")
