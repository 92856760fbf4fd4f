"""Everyday tasks of a Python program: with each build's own client, and with grpcio for etcd."""

import sys
import time
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftkv.state_machine.store.store import prefix_end
from tools.bench.common.wrk import capture_output
from tools.bench.workloads.client import PUT, run_program
from tools.bench.workloads.etcd_api import RANGE, TXN, WATCH, call, connect, decode, encode, open_watch
from tools.bench.workloads.everyday import program
from tools.bench.workloads.everyday.program import (
    LARGE_KEY,
    LARGE_VALUE,
    LOG_PREFIX,
    NAMED_KEYS,
    PAGE_KEYS,
    PREFIX,
    TTL_S,
    choose_keys,
    count_past_changes,
)
from tools.bench.workloads.everyday.task import (
    Preparation,
    Trial,
    get_children_cpu_s,
    make_row,
    write_records,
)
from tools.bench.workloads.store import ETCD, StoreUnderTest
from tools.bench.workloads.table import WorkloadRow

_RECORDS_RANGE = {"key": PREFIX.encode(), "range_end": prefix_end(PREFIX.encode())}


@dataclass
class EtcdTasks:
    """The tasks of ``program.RaftkvTasks``, with the same names."""

    channel: Any
    trial: Trial

    def __post_init__(self) -> None:
        self.keys = [key.encode() for key in choose_keys(self.trial.records)]

    def load(self) -> None:
        write_records(self.trial.store, PREFIX, self.trial.records)

    def list_all(self) -> None:
        items = call(self.channel, RANGE, **_RECORDS_RANGE).kvs
        assert len({item.key.decode(): item.value for item in items}) == self.trial.records

    copy = list_all

    def read_batch(self) -> None:
        reads = [{"request_range": {"key": key}} for key in self.keys]
        responses = call(self.channel, TXN, success=reads).responses
        items = {item.key.decode(): item.value for each in responses for item in each.response_range.kvs}
        assert len(items) == len(self.keys)

    get_many = read_batch

    def read_page(self) -> None:
        items = call(self.channel, RANGE, limit=PAGE_KEYS, **_RECORDS_RANGE).kvs
        assert len({item.key.decode(): item.value for item in items}) == min(PAGE_KEYS, self.trial.records)

    def commit(self) -> None:
        exists = {"key": self.keys[0], "target": "CREATE", "result": "GREATER"}
        puts = [{"request_put": {"key": key, "value": b"1"}} for key in (b"debit", b"credit")]
        assert call(self.channel, TXN, compare=[exists], success=puts).succeeded

    def put_with_ttl(self) -> None:
        lease = call(self.channel, "etcdserverpb.Lease/LeaseGrant", TTL=TTL_S).ID
        call(self.channel, PUT, key=b"sessions/%d" % lease, value=b"token", lease=lease)

    def put_large(self) -> None:
        call(self.channel, PUT, key=LARGE_KEY.encode(), value=LARGE_VALUE)

    def get_large(self) -> None:
        (item,) = call(self.channel, RANGE, key=LARGE_KEY.encode()).kvs
        assert item.value == LARGE_VALUE

    def watch_past(self) -> None:
        responses = open_watch(self.channel, LOG_PREFIX.encode(), self.trial.revision)
        changes: dict[str, bytes] = {}
        while len(changes) < count_past_changes(self.trial.records):
            events = decode(WATCH, next(responses)).events
            changes |= {event.kv.key.decode(): event.kv.value for event in events}


async def _run_with_client(task: str, trial: Trial) -> float:
    numbers = trial.repeats, trial.records, trial.revision
    return await run_program(trial.store, program.__file__, task, *map(str, numbers))


async def _run_with_grpcio(task: str, trial: Trial) -> float:
    with connect(trial.store.leader) as channel:
        action = getattr(EtcdTasks(channel, trial), task)
        call(channel, RANGE, key=b"connect")
        before_s = time.process_time()
        for _ in range(trial.repeats):
            action()
        return time.process_time() - before_s


async def _start_and_get(trial: Trial) -> float:
    store = trial.store
    key = choose_keys(trial.records)[0]
    if store.name == ETCD:
        # A real program would also import its generated messages.
        python = sys.executable
        code = (
            "import google.protobuf.descriptor_pool, grpc\n"
            f"channel = grpc.insecure_channel('{store.leader.host}:{store.leader.port}')\n"
            f"assert {key.encode()!r} in channel.unary_unary('/{RANGE}')({encode(RANGE, key=key.encode())!r})"
        )
    else:
        python = str(store.program.with_name("python"))
        code = f"import raftkv\nassert raftkv.Client({store.leader.url!r}).get({key!r})"
    before_s = get_children_cpu_s()
    for _ in range(trial.repeats):
        await capture_output([python, "-I", "-c", code])
    return get_children_cpu_s() - before_s


async def _write_log(store: StoreUnderTest) -> int:
    """Return the revision of the first change."""
    return write_records(store, LOG_PREFIX, count_past_changes(store.options.records))[0]


def _make_row(name: str, task: str, repeats: int, prepare: Preparation | None = None) -> WorkloadRow:
    tasks = partial(_run_with_client, task), partial(_run_with_grpcio, task)
    return make_row(f"Python: {name}", *tasks, repeats=repeats, prepare=prepare)


def make_rows(records: int) -> list[WorkloadRow]:
    keys = f"{records:,} keys"
    return [
        make_row("Python: start, and get a key", _start_and_get, _start_and_get, repeats=10),
        _make_row(f"list {keys}", "list_all", 3),
        _make_row(f"a local copy of {keys} (`view`)", "copy", 3),
        _make_row(f"read {NAMED_KEYS} named keys with `batch`", "read_batch", 200),
        _make_row(f"read {NAMED_KEYS} named keys with `get_many`", "get_many", 200),
        _make_row(f"a page of {PAGE_KEYS} keys", "read_page", 500),
        _make_row("get 1 MB", "get_large", 100),
        _make_row(f"watch {count_past_changes(records):,} past changes", "watch_past", 5, _write_log),
        _make_row(f"load {keys}", "load", 1),
        _make_row("put 1 MB", "put_large", 20),
        _make_row("a transaction that writes 2 keys", "commit", 300),
        # This row comes last, because its keys expire later.
        _make_row("put with a TTL", "put_with_ttl", 300),
    ]
