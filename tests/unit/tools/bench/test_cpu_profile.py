"""Tests for how ``scripts/bench profile`` attributes py-spy samples to components."""

import pytest

from tools.bench.cpu_profile import CpuProfile, classify_stack, compute_shares, format_table

LOOP = ["run (uvloop/__init__.py:48)", "RequestHandler.data_received (aiohttp/web_protocol.py:446)"]
FAST_PATH = [*LOOP, "_Sieve.feed_data (raftkv/api/http/connection.py:129)"]
PLAIN = [*FAST_PATH, "Plain.take (raftkv/api/plain.py:60)"]
TURN = ["run (uvloop/__init__.py:48)", "Driver._run_turn (raftkv/server/driver.py:200)"]


@pytest.mark.parametrize(
    ("stack", "part"),
    [
        (["run (uvloop/__init__.py:48)"], "event loop"),
        ([], "event loop"),
        (["run (uvloop/__init__.py:48)", "epoll_pwait (libc.so.6)"], "kernel: epoll"),
        ([*LOOP, "Py_DECREF (object.h:537)"], "aiohttp: other"),
        ([*FAST_PATH, "cb_on_url (_http_parser.c:1)"], "aiohttp: HTTP parser"),
        ([*FAST_PATH, "StreamReader.feed_eof (aiohttp/streams.py:229)"], "aiohttp: HTTP parser"),
        ([*PLAIN, "sre_ucs1_match (libpython3.11.so.1.0)"], "REST API"),
        ([*PLAIN, "write (libc.so.6)"], "kernel: socket writes"),
        ([*PLAIN, "Driver.propose (raftkv/server/driver.py:73)"], "driver"),
        ([*TURN, "Replica.apply (raftkv/replica/replica.py:9)"], "consensus and replica"),
        (
            [
                *TURN,
                "Replica.apply (raftkv/replica/replica.py:9)",
                "Store.put (raftkv/state_machine/store/store.py:1)",
            ],
            "state machine",
        ),
        ([*TURN, "Disk.write (raftkv/storage/disk.py:80)"], "log"),
        (
            [
                *TURN,
                "OutgoingLink._write (raftkv/transport/link.py:1)",
                "send_frame (aiohttp/client_ws.py:1)",
            ],
            "peer connections",
        ),
    ],
)
def test_sample_is_attributed_to_innermost_known_frame(stack: list[str], part: str) -> None:
    assert classify_stack(stack) == part


def test_cpu_shares_count_only_event_loop_thread_samples() -> None:
    disk = ["Thread.run (threading.py:982)", "Disk._run (raftkv/storage/disk.py:99)"]
    lines = [f"{';'.join(PLAIN)} 3", f"{';'.join(LOOP)};f (x y.py:1) 1", f"{';'.join(disk)} 100"]
    assert compute_shares("\n".join(lines)) == {"REST API": 0.75, "aiohttp: other": 0.25}


def test_profile_table_shows_component_times_and_leader_total() -> None:
    profile = CpuProfile(1000.0, {"kernel: epoll": 10.0, "event loop": 2.5}, disk_us=7.5, followers_us=40.0)
    rows = dict(line.strip("| ").split(" | ") for line in format_table({"PUT": profile}).splitlines()[2:])
    assert (rows["kernel: epoll"], rows["aiohttp: other"]) == ("10.0", "0.0")
    assert (rows["**leader**"], rows["**followers, together**"]) == ("20.0", "40.0")
