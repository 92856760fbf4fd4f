"""The rendezvous of torchrun. PyTorch is too large for CI, so ``scripts/e2e torchrun`` runs these tests."""

from __future__ import annotations

import gc
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client, Permission
from raftkv.kv.store.ring import shard_of
from raftkv.testing import LocalCluster
from tests.support.waiting import DEADLINE_S, block_until

distributed = pytest.importorskip(
    "torch.distributed", reason="Not applicable: ./scripts/e2e torchrun installs PyTorch"
)
rendezvous = pytest.importorskip("torch.distributed.elastic.rendezvous")
plugin = pytest.importorskip("raftkv.contrib.torchrun.rendezvous")

PREFIX = "torchrun/{job}/"
Handlers = Callable[..., Any]

# The workers add up their ones until all of them have seen the file.
WORKER = """
import os, pathlib, sys, time
import torch, torch.distributed as distributed

distributed.init_process_group("gloo")
rank, size = distributed.get_rank(), distributed.get_world_size()
while True:
    sums = torch.tensor([1, int(pathlib.Path(sys.argv[1]).exists())])
    distributed.all_reduce(sums)
    print(f"worker {os.getpid()} has rank {rank} and the sum {sums[0]}.", flush=True)
    if sums[1] == size:
        break
    time.sleep(0.2)
distributed.destroy_process_group()
print(f"finished as one of {size}", flush=True)
"""


@pytest.fixture
def handlers(monkeypatch: pytest.MonkeyPatch) -> Iterator[Handlers]:
    """Creates handlers as torchrun does, through the entry point."""
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "0")
    with ExitStack() as stack:

        def create(endpoints: str, run_id: str = "job", nodes: int = 1, **options: int) -> Any:
            parameters = rendezvous.RendezvousParameters(
                "raftkv", endpoints, run_id, nodes, nodes, "127.0.0.1", **options
            )
            handler = rendezvous.rendezvous_handler_registry.create_handler(parameters)
            stack.callback(handler._store._client.close)
            stack.callback(handler._stop_heartbeats)
            return handler

        yield create


@pytest.fixture
def store(handlers: Handlers, raftkv_endpoints: str) -> Any:
    """The store as agents get it, behind a ``PrefixStore``. C++ doesn't keep a Python store alive."""
    store = handlers(raftkv_endpoints).next_rendezvous().store
    gc.collect()
    return store


def meet(handlers: Handlers, endpoints: str, run_id: str = "job") -> None:
    """Two agents meet, use the store as torchrun does, and close the run."""
    agents = [handlers(endpoints, run_id, nodes=2) for _ in range(2)]

    def join(agent: Any) -> int:
        joined = agent.next_rendezvous()
        distributed.elastic.utils.store.barrier(joined.store, 2, "exit")
        return joined.rank

    with ThreadPoolExecutor() as pool:
        assert sorted(pool.map(join, agents)) == [0, 1]
    assert all(agent.shutdown() for agent in agents)


def test_a_job_outlives_its_rank_0_and_the_leader(tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(WORKER)
    logs = [tmp_path / f"agent{number}.log" for number in range(3)]

    def workers(size: int) -> dict[int, tuple[int, int]] | None:
        """The number of the agent and the id of the worker's process for each rank, once all have a sum."""
        found = {
            int(rank): (number, int(worker))
            for number, log in enumerate(logs)
            for worker, rank in re.findall(
                rf"worker (\d+) has rank (\d) and the sum {size}\.", log.read_text()
            )
        }
        return found if len(found) == size else None

    def end(agent: subprocess.Popen[bytes], log: Path) -> None:
        agent.terminate()
        agent.wait()
        print(f"--- {log.name}\n{log.read_text()[-3000:]}")

    with LocalCluster(directory=tmp_path / "cluster") as cluster, ExitStack() as stack:
        command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2:3", "--max-restarts=3"]
        command += ["--rdzv-backend=raftkv", f"--rdzv-endpoint={cluster.endpoints}", "--rdzv-id=job"]
        command += ["--local-addr=127.0.0.1", "worker.py", "finish"]
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
        agents = []
        for log in logs:
            file = stack.enter_context(log.open("a"))
            agents.append(subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=file, stderr=file))
            stack.callback(end, agents[-1], log)

        lost, worker = block_until(lambda: workers(3), "a job of three")[0]

        # If an agent was slow to start, the others may have been a job of two before.
        for log in logs:
            log.write_text("")
        agents[lost].kill()
        with suppress(ProcessLookupError):
            os.kill(worker, signal.SIGKILL)
        cluster.leader().kill()

        survivors = block_until(lambda: workers(2), "a job of two")
        (tmp_path / "finish").touch()
        for number, _ in survivors.values():
            assert agents[number].wait(DEADLINE_S) == 0
            assert "finished as one of 2" in logs[number].read_text()
            assert "Error waiting on exit barrier" not in logs[number].read_text()


@pytest.mark.parametrize("first", ["torch.distributed.elastic.rendezvous", plugin.__name__])
def test_pytorch_finds_the_backend_whatever_is_imported_first(first: str) -> None:
    program = f"""
import sys, {first}
from torch.distributed.elastic.rendezvous import RendezvousParameters, registry
assert "raftkv.client" not in sys.modules or {first == plugin.__name__}
registry.get_rendezvous_handler(RendezvousParameters("raftkv", "127.0.0.1:1", "job", 1, 1))
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=DEADLINE_S)


def test_workers_get_the_address_of_each_rounds_rank_0(handlers: Handlers, raftkv_endpoints: str) -> None:
    handler = handlers(raftkv_endpoints)
    first, second = handler.next_rendezvous(), handler.next_rendezvous()
    assert not handler.use_agent_store
    assert first.bootstrap_store_info is not second.bootstrap_store_info


def test_calls_outlast_an_election_and_then_raise_pytorchs_errors(handlers: Handlers) -> None:
    assert handlers("127.0.0.1:1")._store._client.timeout_s == 60
    handler = handlers("127.0.0.1:1", read_timeout=1)
    with pytest.raises(rendezvous.RendezvousConnectionError, match="call to raftkv has failed"):
        handler.next_rendezvous()
    with pytest.raises(distributed.DistStoreError, match="call to raftkv has failed"):
        handler._store.get("key")


@pytest.mark.parametrize("options", [{"run_id": "none"}, {"run_id": "job}/store"}, {"ttl": 14}])
def test_options_that_would_mix_up_or_lose_runs_are_refused(handlers: Handlers, options: dict) -> None:
    with pytest.raises(ValueError, match=r"--rdzv-id|ttl must be"):
        handlers("127.0.0.1:1", **options)


def test_only_the_latest_token_changes_the_state(raftkv_client: Client) -> None:
    one, other = (plugin._Backend(plugin._Run(raftkv_client, "job", 600)) for _ in range(2))
    assert one.get_state() is None
    assert one.set_state(b"early", 5) is None
    _, old, was_set = one.set_state(b"first")
    assert was_set
    _, latest, was_set = other.set_state(b"second", old)
    assert was_set
    for token in (None, old, "no number"):
        assert one.set_state(b"late", token) == (b"second", latest, False)
    assert one.get_state() == (b"second", latest)


def test_the_store_has_the_results_of_pytorchs_own(store: Any) -> None:
    def use(store: Any) -> list[object]:
        before = store.num_keys()
        return [
            (store.set("a", b"\xff"), store.get("a")),
            (store.add("n", 2), store.add("n", -5), store.get("n")),
            (store.compare_set("c", "x", "1"), store.check(["c"])),
            (store.compare_set("c", "", "2"), store.compare_set("c", "", "3")),
            (store.compare_set("c", "2", "4"), store.check(["a", "c"])),
            (store.append("l", "x"), store.append("l", "y"), store.get("l")),
            (store.multi_set(["x", "y"], ["1", ""]), store.multi_get(["y", "x"])),
            (store.delete_key("a"), store.delete_key("a"), store.num_keys() - before),
        ]

    assert use(store) == use(distributed.TCPStore("127.0.0.1", 0, is_master=True))


def test_the_store_waits_for_keys_until_its_timeout(store: Any) -> None:
    store.set_timeout(timedelta(milliseconds=50))
    for call in (lambda: store.get("k"), lambda: store.wait(["k"])):
        with pytest.raises(distributed.DistStoreError, match="timeout"):
            call()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(store.wait, ["k"], timedelta(0))
        with pytest.raises(distributed.DistStoreError, match="timeout"):
            store.wait(["k"], timedelta(milliseconds=200))
        store.set("k", "v")
        waiting.result()


def test_a_runs_keys_share_a_lease_and_its_end_frees_the_id(
    handlers: Handlers, raftkv_endpoints: str, raftkv_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    renewed, keep_alive = [], Client.keep_alive
    monkeypatch.setattr(Client, "keep_alive", lambda self, id: renewed.append(keep_alive(self, id).lease))
    meet(handlers, raftkv_endpoints)
    (lease,) = {item.lease for item in raftkv_client.scan("")}
    assert set(renewed) == {lease}

    renewed.clear()
    late = handlers(raftkv_endpoints)
    with pytest.raises(rendezvous.RendezvousClosedError):
        late.next_rendezvous()
    late.shutdown()
    assert not renewed

    raftkv_client.revoke(lease)
    meet(handlers, raftkv_endpoints)


def test_an_agent_goes_on_after_the_lease_has_ended(store: Any, raftkv_client: Client) -> None:
    raftkv_client.revoke(raftkv_client.get(f"{PREFIX}lease").lease)
    assert store.add("n", 1) == 1
    assert all(item.lease for item in raftkv_client.scan(PREFIX))


def test_the_documented_permission_is_enough(
    handlers: Handlers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = tmp_path / "token"
    token.write_text("r" * 64)
    with (
        LocalCluster(1, options=[f"--root-token-file={token}"]) as cluster,
        cluster.client(token=token) as root,
    ):
        root.roles.set("training", [Permission(("read", "write", "watch"), prefix=PREFIX)])
        root.users.set("trainer", roles=["training"])
        monkeypatch.setenv("RAFTKV_TOKEN", root.tokens.create("trainer").token)
        monkeypatch.setenv("RAFTKV_ENDPOINTS", cluster.endpoints)
        meet(handlers, "")
        with pytest.raises(rendezvous.RendezvousConnectionError, match=re.escape("torchrun/{other}/")):
            handlers("", "other").next_rendezvous()


def test_a_run_lives_in_one_shard(handlers: Handlers) -> None:
    with LocalCluster(1) as home, LocalCluster(1) as other, home.client(timeout=DEADLINE_S) as client:
        client.shards.add_group("g2", [other.endpoints])
        client.shards.move(shard_of(PREFIX.encode()), "g2")
        meet(handlers, home.endpoints)
