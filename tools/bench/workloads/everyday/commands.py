"""Everyday tasks on the command line: with ``raftkv``, and with the ``etcdctl`` beside etcd."""

from functools import partial

from tools.bench.common.etcd import encode_base64
from tools.bench.common.wrk import capture_output
from tools.bench.workloads.everyday.program import PREFIX, make_record
from tools.bench.workloads.everyday.task import Task, Trial, get_children_cpu_s, make_row, write_records
from tools.bench.workloads.store import DEADLINE_S, ETCD, StoreUnderTest
from tools.bench.workloads.table import WorkloadRow

_DOOMED_PREFIX = "doomed/"


def command(line: str, expected: str = "") -> Task:
    """Return a task that runs the store's command, whose output must contain ``expected``.

    ``line`` has the arguments, in which ``{revision}`` and ``{directory}`` are replaced.
    """

    async def run(trial: Trial) -> float:
        store = trial.store
        arguments = [
            word.format(revision=trial.revision, directory=store.cluster.directory) for word in line.split()
        ]
        before_s = get_children_cpu_s()
        for _ in range(trial.repeats):
            output = await _run_command(store, arguments)
            assert expected in output, f"{expected!r} is missing in {output[-200:]!r}"
        return get_children_cpu_s() - before_s

    return run


async def _run_command(store: StoreUnderTest, arguments: list[str]) -> str:
    url, timeout = store.leader.url, f"{DEADLINE_S:g}s"
    if store.name == ETCD:
        line = [str(store.program.with_name("etcdctl")), *arguments]
        return await capture_output(line, ETCDCTL_ENDPOINTS=url, ETCDCTL_COMMAND_TIMEOUT=timeout)
    return await capture_output(
        [str(store.program), *arguments], RAFTKV_ENDPOINTS=url, RAFTKV_TIMEOUT=timeout
    )


async def _write_doomed_keys(store: StoreUnderTest) -> int:
    return write_records(store, _DOOMED_PREFIX, store.options.records)[-1]


async def _write_and_delete_keys(store: StoreUnderTest) -> int:
    """Return the last revision that has all the keys."""
    revision = await _write_doomed_keys(store)
    await _run_command(store, ["delete", "--prefix", _DOOMED_PREFIX])
    return revision


async def _write_export(store: StoreUnderTest) -> int:
    export = await _run_command(store, ["export", "--prefix", PREFIX])
    (store.cluster.directory / "export").write_text(export)
    return 0


def make_rows(records: int) -> list[WorkloadRow]:
    key, value = make_record(PREFIX, records - 1)
    doomed_key, _ = make_record(_DOOMED_PREFIX, records - 1)
    keys = f"{records:,} keys"
    short = partial(make_row, repeats=10)
    return [
        short("command: get", command(f"get {key}", value.decode()), command(f"get {key}", value.decode())),
        short("command: put", command("put color blue", "revision"), command("put color blue", "OK")),
        short("command: list the members", command("members", "voter"), command("member list", "started")),
        short("command: run `true` under a lock", command("lock job -- true"), command("lock job true")),
        make_row(
            f"command: list {keys}",
            command(f"list {PREFIX}", value.decode()),
            command(f"get --prefix {PREFIX}", value.decode()),
            repeats=2,
        ),
        make_row(
            f"command: list {keys} as JSON",
            command(f"list {PREFIX} --output json", key),
            command(f"get --prefix {PREFIX} --write-out json", encode_base64(key.encode())),
            repeats=2,
        ),
        make_row(
            f"command: back up {keys}",
            command("backup {directory}/backup --force"),
            command("snapshot save {directory}/backup", "saved"),
            repeats=2,
        ),
        make_row(f"command: `du` of {keys}", command(f"du {PREFIX} --depth 1", str(records)), None),
        make_row(f"command: export {keys}", command(f"export --prefix {PREFIX}", key), None),
        make_row(
            f"command: export {keys} as YAML",
            command(f"export --prefix {PREFIX} --format yaml", key.removeprefix(PREFIX)),
            None,
        ),
        make_row(
            f"command: import {keys}",
            command("import keys {directory}/export", keys),
            None,
            prepare=_write_export,
        ),
        make_row(
            f"command: delete {keys}",
            command(f"delete --prefix {_DOOMED_PREFIX}", keys),
            command(f"del --prefix {_DOOMED_PREFIX}", str(records)),
            prepare=_write_doomed_keys,
        ),
        make_row(
            f"command: diff of {records:,} deleted keys",
            command(f"diff --prefix {_DOOMED_PREFIX} --from {{revision}}", doomed_key),
            None,
            prepare=_write_and_delete_keys,
        ),
        make_row(
            "command: the same diff with `--keys-only`",
            command(f"diff --prefix {_DOOMED_PREFIX} --from {{revision}} --keys-only", doomed_key),
            None,
            prepare=_write_and_delete_keys,
        ),
        make_row(
            f"command: roll back {records:,} deleted keys",
            command(f"rollback --prefix {_DOOMED_PREFIX} --to {{revision}} --yes", keys),
            None,
            prepare=_write_and_delete_keys,
        ),
    ]
