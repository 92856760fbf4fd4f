"""Workloads of a Python program: with each build's own client, and with grpcio for etcd."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from functools import partial

from tools.bench.common.wrk import output_of
from tools.bench.workloads import client_program
from tools.bench.workloads.client_program import CONTENDERS, TTL_S, repeat
from tools.bench.workloads.etcd_api import RANGE, call, connect
from tools.bench.workloads.store import ETCD, Store
from tools.bench.workloads.table import Row


def with_grpcio(operation: str, store: Store) -> float:
    def lock() -> None:
        lease = call(channel, "etcdserverpb.Lease/LeaseGrant", TTL=TTL_S).ID
        call(channel, "v3lockpb.Lock/Lock", name=b"alone", lease=lease)
        call(channel, "etcdserverpb.Lease/LeaseRevoke", ID=lease)  # also unlocks

    with connect(store.leader) as channel:
        actions: dict[str, Callable[[], object]] = {
            "get": lambda: call(channel, RANGE, key=b"key"),
            "put": lambda: call(channel, "etcdserverpb.KV/Put", key=b"key", value=b"x"),
            "lock": lock,
        }
        actions["put"]()
        return repeat(actions[operation], store.options.seconds)


async def per_second(operation: str, store: Store) -> float:
    if store.name == ETCD:
        return with_grpcio(operation, store)
    program = (str(store.program.with_name("python")), "-I", client_program.__file__)
    output = await output_of([*program, store.leader.url, operation, str(store.options.seconds)])
    return float(output.split()[-1])


def rows(_: argparse.Namespace) -> list[Row]:
    return [
        Row("gets/s", partial(per_second, "get")),
        Row("puts/s", partial(per_second, "put")),
        Row("locks and unlocks/s", partial(per_second, "lock")),
        Row(
            f"locks/s with {CONTENDERS} contenders (`AsyncClient`)",
            partial(per_second, "contend"),
            with_etcd=False,
        ),
    ]
