"""Helpers that run the programs in ``examples/`` and their supporting servers, and send them requests."""

import asyncio
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import pytest

from raftkv import AsyncClient, Holder
from raftkv.launcher import reserve_ports
from tools.harness.cluster import ProcessCluster
from tools.harness.pages import ROOT
from tools.harness.waiting import DEADLINE_S, until
from tools.harness.web_servers import (
    DJANGO_APP,
    NGINX_MAIN,
    PATH,
    read_with_long_timeouts,
)

EXAMPLES = Path(__file__).parents[3] / "examples"
ERROR_PATTERN = re.compile(
    r"ERROR|CRITICAL|Traceback|Fatal Python error|Exception ignored|was sent SIG|Monkey"
)


def requires_program(program: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(shutil.which(program, path=PATH) is None, reason=f"{program} isn't installed")


class Program:
    """A process and its children. They append to a shared log, so its lines are in chronological order."""

    def __init__(self, command: str, log: Path, environment: dict[str, str]) -> None:
        self.command = command
        self._log = log
        with log.open("ab") as output:
            self.process = subprocess.Popen(
                shlex.split(command),
                cwd=log.parent,
                env=os.environ | environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def find_in_log(self, pattern: str) -> list:
        return re.findall(pattern, self.log)

    async def wait_for_log(self, pattern: str, times: int = 1) -> None:
        """Wait until the log has ``times`` different matches."""
        await until(lambda: len(set(self.find_in_log(pattern))) >= times, f"{self.command} logs {pattern!r}")

    async def stop(self) -> None:
        """Send SIGTERM, and check that the program exits cleanly without having logged an error."""
        self.process.terminate()
        await until(lambda: self.process.poll() is not None, f"{self.command} ends")
        assert self.process.returncode == 0
        assert not ERROR_PATTERN.search(self.log)

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class ExampleSite:
    """A cluster, and the programs that use it."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self.cluster = cluster
        self.programs: list[Program] = []
        self.app_port, self._nginx_port, self.broker_port = reserve_ports(3)
        self.url = f"http://127.0.0.1:{self._nginx_port}"
        endpoints = ",".join(node.url for node in cluster.nodes)
        self.client = AsyncClient(endpoints, timeout=DEADLINE_S)
        for example in (DJANGO_APP, *EXAMPLES.glob("*.py")):
            (cluster.directory / example.name).write_text(read_with_long_timeouts(example))
        self._environment = {
            "PATH": PATH,
            "PYTHONPATH": f"{cluster.directory}:{ROOT}",
            "PYTHONFAULTHANDLER": "1",
            "HOME": str(cluster.directory),  # for gunicorn's control socket
            "RAFTKV_ENDPOINTS": endpoints,
            "CELERY_BROKER_URL": f"redis://127.0.0.1:{self.broker_port}",
        }

    def start(self, command: str) -> Program:
        log = self.cluster.directory / f"program-{len(self.programs)}.log"
        self.programs.append(Program(command, log, self._environment))
        return self.programs[-1]

    async def expire_leases(self, pid: int, *holders: Holder | None) -> None:
        """Simulate TTL expiry by revoking the leases of the ``holders`` in the dead process ``pid``."""
        for holder in holders:
            if holder is not None and b"process %d on " % pid in holder.value:
                await self.client.revoke(holder.lease)

    async def start_nginx(self, instead: str = "", *, compresses: bool = False) -> None:
        """Start nginx with the example's configuration, replacing only the ports.

        If ``instead`` is given, the server at that URL replaces all nodes.
        """
        directory = self.cluster.directory
        text = (EXAMPLES / "nginx.conf").read_text()
        urls = {"8000": f"http://127.0.0.1:{self.app_port}", "8080": self.url}
        urls |= {f"800{number}": instead or node.url for number, node in enumerate(self.cluster.nodes, 1)}
        text = re.sub(r"127\.0\.0\.1:(\d+)", lambda match: urls[match[1]].removeprefix("http://"), text)
        if compresses:
            text += "gzip on; gzip_types *;"
        (directory / "site.conf").write_text(text)
        (directory / "nginx.conf").write_text(NGINX_MAIN)
        self.start(f"nginx -e stderr -p {directory} -c nginx.conf")
        await self.wait_until_serving("/raftkv/readyz")

    async def get(self, path: str) -> tuple[int, str]:
        """Send a GET request through nginx, and return the status and body."""
        async with self.cluster.session.get(self.url + path) as response:
            return response.status, await response.text()

    async def wait_until_serving(self, path: str, text: str = "") -> None:
        async def is_serving() -> bool:
            with suppress(aiohttp.ClientConnectorError):
                status, body = await self.get(path)
                return status == 200 and text in body
            return False

        await until(is_serving, f"{path} has {text!r}")

    @asynccontextmanager
    async def generate_traffic(self, *paths: str) -> AsyncIterator[Counter[int]]:
        """Request each path in a loop, concurrently. Yield a counter of the response statuses."""
        statuses = Counter[int]()
        has_ended = False

        async def visit(path: str) -> None:
            while not has_ended:
                status, _ = await self.get(path)
                statuses[status] += 1

        async with asyncio.TaskGroup() as group:
            for path in paths:
                group.create_task(visit(path))
            yield statuses
            has_ended = True

    async def kill_nodes(self, progress: Callable[[], int], step: int) -> None:
        """Kill and restart each node in turn, starting with the leader.

        ``progress`` must grow by ``step`` before the first kill and while each node is down.
        """

        async def wait_for_progress(when: str) -> None:
            target = progress() + step
            await self.cluster.until(lambda: progress() >= target, f"progress {when}")

        leader = await self.cluster.leader()
        await wait_for_progress("at first")
        for node in (leader, *self.cluster.others(leader)):
            node.kill()
            await wait_for_progress(f"without {node.name}")
            node.start()
            await self.cluster.until_caught_up(node)
