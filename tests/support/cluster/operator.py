"""An operator who runs the real command line against nodes in memory, in virtual time."""

import re
import shlex
import shutil
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from raftkv.protocol.diagnosis import Verdict, diagnose, parse_report
from tests.support.cli.in_memory import patch_blocking_client
from tests.support.cli.run_commands import run_at
from tests.support.cluster.members import until_voters
from tests.support.virtual_time import MemoryLoop
from tools.harness.cluster import HarnessNode, NodeResponse, ProcessCluster, launch_cluster
from tools.harness.relays import RelayNetwork, running_with_relays

# Enough for the nodes to connect, to elect a leader, and to log a diagnosis.
SETTLE_S = 6


class Operator:
    """Breaks and repairs a cluster, and remembers which writes were acknowledged."""

    network: RelayNetwork

    def __init__(self, loop: MemoryLoop, cluster: ProcessCluster) -> None:
        self.loop = loop
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.acknowledged: set[str] = set()

    def run(self, command: str, *nodes: HarnessNode) -> Result:
        """Run a ``raftkv`` command line, with ``nodes`` (default: all) as its endpoints."""
        endpoints = ",".join(node.url for node in nodes or self.nodes)
        return run_at(endpoints, *shlex.split(command.removeprefix("raftkv ")))

    def must_run(self, command: str, *nodes: HarnessNode) -> None:
        result = self.run(command, *nodes)
        assert result.exit_code == 0, result.output

    def request(self, method: str, node: HarnessNode, path: str, **arguments: Any) -> NodeResponse:
        return self.loop.run(self.cluster.request(method, node, path, **arguments))

    def settle(self) -> None:
        self.loop.skip(SETTLE_S)

    def read_advice(self, verdict: Verdict, exit_code: int, *nodes: HarnessNode) -> str:
        """Return the summary and the warnings of ``raftkv status``, after checking its result."""
        result = self.run("status", *nodes)
        documents = [self.loop.run(self.cluster.status(node)) for node in nodes or self.nodes]
        diagnosis = diagnose([parse_report(document) for document in documents if document])
        assert (diagnosis.verdict, result.exit_code) == (verdict, exit_code), result.output
        assert diagnosis.cause in result.stderr
        return result.stderr

    def find_nodes(self, phrase: str, advice: str) -> list[HarnessNode]:
        """Return the nodes that ``advice`` lists in place of the word NODES in ``phrase``."""
        match = re.search(re.escape(phrase).replace("NODES", r"(n\d(?:, n\d)*)"), advice)
        assert match, advice
        return [node for node in self.nodes if node.name in match[1].split(", ")]

    def write(self, key: str, *nodes: HarnessNode) -> None:
        """Write a key, and give the followers time to store it."""
        self.must_run(f"put {key} value", *nodes)
        self.acknowledged.add(key)
        self.loop.skip(0.5)

    def kill(self, *nodes: HarnessNode) -> None:
        for node in nodes:
            node.signal(signal.SIGKILL)
        # A simulated process takes a moment to release its files.
        self.loop.run_until(lambda: all(node.process.has_exited for node in nodes))

    def start(self, *nodes: HarnessNode) -> None:
        for node in nodes:
            node.start()

    def start_empty(self, *nodes: HarnessNode, add_self: bool = True) -> None:
        """Restart nodes without their data, and with all URLs in ``--join``."""
        self.kill(*nodes)
        for node in nodes:
            shutil.rmtree(node.data_dir)
            node.join = ",".join(other.url for other in self.nodes)
            node.options = ("--add-self",) if add_self else ()
        self.start(*nodes)

    def run_recover(self, node: HarnessNode, options: str = "--force-new-cluster") -> Result:
        """Run ``raftkv recover`` on the data of a stopped node, for a new node at the same addresses."""
        return self.run(
            f"recover --data-dir {node.data_dir} --new-data-dir {node.data_dir}-recovered --id {node.name} "
            f"--cluster {node.name}={node.peer_address} {options}"
        )

    def recover(self, node: HarnessNode, *, unreachable: Sequence[HarnessNode] = ()) -> None:
        """Recover from a stopped node, and start it. The ``unreachable`` nodes don't answer the command."""
        for other in unreachable:
            other.pause()
        result = self.run_recover(node)
        assert result.exit_code == 0, result.output
        for other in unreachable:
            other.resume()
        node.data_dir = Path(f"{node.data_dir}-recovered")
        node.start()
        self.loop.run(self.cluster.leader(among=[node]))

    def wait_for_voters(self, *nodes: HarnessNode) -> None:
        running = next(node for node in nodes if node.alive)
        self.loop.run(until_voters(self.cluster, running, *(node.name for node in nodes)))

    def assert_serves(self) -> None:
        """Assert that each running node takes a write, and has all acknowledged writes."""
        for node in self.nodes:
            if node.alive:
                self.loop.run(self.cluster.until_serving(node))
                self.write(f"through-{node.name}", node)
                assert self.acknowledged <= self.loop.run(self.cluster.items(node, "")).keys()

    def assert_healthy(self) -> None:
        self.assert_serves()
        self.read_advice(Verdict.HEALTHY, 0)

    def find_nodes_that_log_recovery(self) -> list[HarnessNode]:
        return [node for node in self.nodes if "--force-new-cluster" in node.log_path.read_text()]


StartCluster = Callable[..., Operator]


@pytest.fixture
def start_cluster(loop: MemoryLoop, tmp_path: Path, processes_in_memory: None) -> Iterator[StartCluster]:
    """Provide a function that starts a cluster with one key. With ``has_relays``, its links can be cut."""
    stack = AsyncExitStack()

    def start(size: int, *, has_relays: bool = False, options: Sequence[str] = ()) -> Operator:
        if has_relays:
            relayed = running_with_relays(tmp_path, size, options=options)
            cluster, network = loop.run(stack.enter_async_context(relayed))
            operator = Operator(loop, cluster)
            operator.network = network
        else:
            direct = launch_cluster(tmp_path, size, options=options)
            operator = Operator(loop, loop.run(stack.enter_async_context(direct)))
        operator.write("first")
        return operator

    with pytest.MonkeyPatch.context() as patch:
        patch_blocking_client(loop, patch)
        yield start
    loop.run(stack.aclose())
