"""The operator's machines: real node processes, the ``raftkv`` command, and the story of all actions.

Each node is a single-node cluster. All nodes share one root token.
"""

import http.client
import json
import shutil
import tempfile
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from click.testing import CliRunner

from raftkv.cli import main
from raftkv.launcher import PEER_PORT_OFFSET, kill_all, reserve_ports
from tools.harness.cluster import HarnessNode
from tools.harness.waiting import DEADLINE_S, block_until

ROOT_TOKEN = "0123456789abcdef" * 4
NO_RESPONSE = 0


class JsonResponse(NamedTuple):
    """A decoded JSON response. ``status`` is the HTTP status, or ``NO_RESPONSE``."""

    status: int
    body: dict[str, Any]

    @property
    def is_unavailable(self) -> bool:
        return self.status in (NO_RESPONSE, 503, 504)


def send_request(
    node: HarnessNode, token: str, method: str, target: str, document: object = None
) -> JsonResponse:
    """Send a request without retrying. An empty ``token`` sends no credentials."""
    headers = {"Accept": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    body = b"" if document is None else json.dumps(document).encode()
    try:
        with closing(http.client.HTTPConnection(node.host, node.port, timeout=DEADLINE_S)) as connection:
            connection.request(method, target, body, headers)
            response = connection.getresponse()
            return JsonResponse(response.status, json.loads(response.read()))
    except ConnectionRefusedError:
        return JsonResponse(NO_RESPONSE, {"outcome": "not_applied"})
    except (OSError, http.client.HTTPException) as error:
        return JsonResponse(NO_RESPONSE, {"outcome": "unknown", "detail": repr(error)})


def wait_until_resolved(find_problem: Callable[[], object]) -> None:
    """Poll until ``find_problem`` returns a falsy value. On timeout, fail with the last problem."""
    problems: list[object] = []

    def is_settled() -> bool:
        problems.append(find_problem())
        return not problems[-1]

    try:
        block_until(is_settled, "the store")
    except AssertionError as error:
        raise AssertionError(f"{error}. The last objection: {problems[-1:]}") from error


class Machines:
    def __init__(self, parent: Path, program: Sequence[str]) -> None:
        """Create a working directory under ``parent``. ``program`` is the command that runs a node."""
        self.story: list[str] = []
        self.directory = Path(tempfile.mkdtemp(dir=parent))
        self._program = tuple(program)
        self._nodes: list[HarnessNode] = []
        self._numbers = count(1)
        self._token_file = self.directory / "root.token"
        self._token_file.write_text(ROOT_TOKEN)
        self._token_file.chmod(0o600)

    def close(self, *, keep_files: bool) -> None:
        kill_all(self._nodes)
        if not keep_files:
            shutil.rmtree(self.directory)

    def narrate(self, line: str) -> None:
        self.story.append(line.replace(f"{self.directory}/", ""))

    def unexpected_output(self) -> list[str]:
        return [f"{node.group}: {line}" for node in self._nodes for line in node.unexpected_output()]

    # -- nodes ---------------------------------------------------------------------------------------------

    def define_node(self, group: str, port: int = 0) -> HarnessNode:
        """Define a node with an empty data directory, without starting it. Port 0 reserves a new port."""
        port = port or reserve_ports(1)[0]
        data_dir = self.directory / f"{group}-{next(self._numbers)}"
        options = ("--root-token-file", str(self._token_file))
        node = HarnessNode("n1", port, port + PEER_PORT_OFFSET, data_dir, options=options, group=group)
        node.cluster = f"n1={node.peer_address}"
        node.program = self._program
        self._nodes.append(node)
        return node

    def start(self, *nodes: HarnessNode) -> None:
        """Start the nodes, and wait until each has elected itself."""
        for node in nodes:
            self.narrate(f"raftkv serve --data-dir {node.data_dir} --listen {node.host}:{node.port} &")
            node.start()
        for node in nodes:

            def find_problem(node: HarnessNode = node) -> object:
                assert node.alive, f"{node.data_dir.name} has exited: {node.log_tail(5)}"
                status = send_request(node, ROOT_TOKEN, "GET", "/v1/status")
                return status.body.get("role") != "leader" and f"{node.url} doesn't lead: {status}"

            wait_until_resolved(find_problem)

    def kill(self, *nodes: HarnessNode) -> None:
        for node in nodes:
            self.narrate(f"kill -9 {node.data_dir.name}")
        kill_all(nodes)

    # -- commands ------------------------------------------------------------------------------------------

    def run(self, *arguments: object, at: HarnessNode | None = None, is_refused: bool = False) -> Any:
        """Run ``raftkv``, and return its parsed JSON output.

        The command connects to the node ``at`` as the administrator. With ``is_refused``, it must exit with 1
        instead of 0.
        """
        argv = [*map(str, arguments), *(() if at is None else ("--endpoints", at.url))]
        self.narrate(f"raftkv {' '.join(argv)}{'  # must be refused' if is_refused else ''}")
        if at is not None:
            argv += ["--token-file", str(self._token_file), "--timeout", f"{DEADLINE_S / 2:g}s"]
        result = CliRunner().invoke(main, [*argv, "--output", "json"], catch_exceptions=False)
        assert result.exit_code == int(is_refused), f"Exit code {result.exit_code}: {result.output[:1000]}"
        return None if is_refused else json.loads(result.stdout)
