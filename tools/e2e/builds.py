"""Support for running nodes and client programs with a chosen build: this checkout, or an earlier commit.

Two builds may have the same version, and the checkout is easy to import by accident. So each process reports
the directory from which it has imported raftkv, and ``Build`` checks the code in that directory. A check
that fails raises ``AssertionError``.
"""

import asyncio
import io
import json
import sys
import tarfile
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scripts.release import REPOSITORY, ReleaseError, find_release_commit, previous_release
from tools.bench.common.harness import Cluster, RunError, running_cluster
from tools.bench.common.old_build import cached_build, run_step
from tools.harness.cluster import HarnessNode

CLIENT_PROGRAM = Path(__file__).parent / "clients/python_program.py"

# With these options, a busy machine causes neither elections nor failed requests.
LONG_TIMEOUT_OPTIONS = (
    *("--election-timeout-min", "2s", "--election-timeout-max", "3s"),
    *("--request-timeout", "30s", "--drain-timeout", "30s"),
)

_IMPORT_EVENT = "Imported raftkv"

# The report has the same format as a node's log events.
_REPORT = f"""
import json, os, runpy, raftkv
report = dict(event={_IMPORT_EVENT!r}, level="info", pid=os.getpid(), package=raftkv.__path__[0])
print(json.dumps(report), flush=True)
"""

ARCHIVE_CONVERTED = "Converted the archive to this release's format"
ARCHIVE_ERASED = "Can't use the archive: erasing it, and fetching it from the other members"
# A node recovers unreadable data from its peers. These warnings are the only trace of that.
_DISCARDED_DATA_WARNINGS = ("Removed an incomplete write", ARCHIVE_ERASED)


@dataclass(frozen=True, slots=True, eq=False)
class Build:
    """An installation of raftkv. ``modules`` has the content that each file of the package must have."""

    name: str
    python: Path
    modules: Mapping[str, bytes]

    @classmethod
    def from_checkout(cls) -> Build:
        return cls("the checkout", Path(sys.executable), _read_modules(REPOSITORY / "raftkv"))

    @classmethod
    def from_revision(cls, revision: str, name: str) -> Build:
        python = cached_build(revision).with_name("python")
        archive = run_step("git", "-C", str(REPOSITORY), "archive", f"{revision}:raftkv")
        modules = {}
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            for member in files:
                if member.name.endswith(".py") and (file := files.extractfile(member)):
                    modules[member.name] = file.read()
        return cls(name, python, modules)

    @classmethod
    def from_last_release(cls) -> Build:
        """Return the last release's build. Raises ``RunError`` if the git history lacks the release."""
        try:
            version = previous_release(REPOSITORY)
            return cls.from_revision(find_release_commit(REPOSITORY, version), version)
        except ReleaseError as error:
            raise RunError(str(error)) from None

    @property
    def program(self) -> tuple[str, ...]:
        """The command line of this build's ``raftkv``."""
        return self._command("runpy.run_module('raftkv', run_name='__main__')")

    def install(self, node: HarnessNode) -> None:
        """Make ``node`` use this build from its next startup."""
        node.program = self.program

    def check_node(self, node: HarnessNode) -> None:
        """Check that the latest process of ``node`` runs this build."""
        reports = [event for event in node.events(_IMPORT_EVENT) if event["pid"] == node.pid]
        assert reports, f"{node.title} hasn't reported which code it runs"
        self._check_package(node.title, Path(reports[-1]["package"]))

    async def run_client(self, node: HarnessNode) -> None:
        """Run ``CLIENT_PROGRAM`` with this build's client, connected only to ``node``."""
        process = await self.start_program(CLIENT_PROGRAM, node.url)
        await process.communicate()
        assert process.returncode == 0, f"the client of {self.name} has failed on {node.title}, see above"

    async def start_program(self, path: Path, *arguments: str, **options: Any) -> Process:
        """Start a program with this build's client. Its output is a pipe. ``options`` are for ``Popen``."""
        command = self._command(f"runpy.run_path({str(path)!r}, run_name='__main__')")
        process = await asyncio.create_subprocess_exec(*command, *arguments, stdout=PIPE, **options)
        assert process.stdout is not None
        try:
            report = await process.stdout.readline()
            assert report, f"{path.name} can't import the client of {self.name}"
            self._check_package("the client", Path(json.loads(report)["package"]))
        except BaseException:
            with suppress(ProcessLookupError):
                process.kill()
            raise
        return process

    def _command(self, statement: str) -> tuple[str, ...]:
        # With -I, Python ignores the working directory and PYTHONPATH.
        return str(self.python), "-I", "-c", _REPORT + statement

    def _check_package(self, process_name: str, package: Path) -> None:
        actual = _read_modules(package)
        assert actual == self.modules, f"{process_name} should run {self.name}, but {package} has other code"


@asynccontextmanager
async def running_build_cluster(
    build: Build,
    directory: Path | None,
    options: Sequence[str] = (),
    *,
    group: str = "",
    tls: tuple[Path, Path, Path] | None = None,
) -> AsyncIterator[Cluster]:
    """Start three nodes of ``build``. After an ``AssertionError``, their data and logs are kept.

    ``group`` and ``tls`` set the nodes' attributes of these names.
    """

    def prepare(nodes: Sequence[HarnessNode]) -> None:
        for node in nodes:
            build.install(node)
            node.group = group
            node.tls = tls

    async with running_cluster(
        directory, prepare=prepare, options=(*LONG_TIMEOUT_OPTIONS, *options)
    ) as cluster:
        try:
            for node in cluster.nodes:
                build.check_node(node)
            yield cluster
        finally:
            # After a failure, an error in a log is the most likely cause.
            check_logs(cluster)


def check_logs(cluster: Cluster) -> None:
    """Check that no node has logged an error, or has discarded data.

    The one exception: after a downgrade, the old build erases an archive that the new one has converted.
    """
    for node in cluster.nodes:
        problems = node.messages()
        has_converted_archive = False
        for event in node.events():
            has_converted_archive |= event["event"] == ARCHIVE_CONVERTED
            if (
                has_converted_archive
                and event["event"] == ARCHIVE_ERASED
                and "lacks a table" in event["reason"]
            ):
                has_converted_archive = False
                continue
            is_discarded = event["level"] == "warning" and event["event"].startswith(_DISCARDED_DATA_WARNINGS)
            if is_discarded or event["level"] == "error":
                problems.append(json.dumps(event))
        assert not problems, "\n".join([f"{node.title} has logged:", *problems[:10]])


def _read_modules(package: Path) -> dict[str, bytes]:
    return {str(path.relative_to(package)): path.read_bytes() for path in package.rglob("*.py")}
