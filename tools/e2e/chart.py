"""Run the commands of docs/operations/kubernetes.md on a real cluster, while a Python client writes.

No acknowledged write may be lost, and no call may fail, except during the restore.

It uses the cluster that kubectl points to, and DRAINS ONE OF ITS MACHINES. It must run inside that cluster's
network, with its DNS, and needs kubectl, helm and minio. "install" and "restore" delete the namespace. All
steps but "install" use what an earlier run has left there.
"""

import json
import os
import re
import secrets
import select
import shlex
import shutil
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from raftkv import Client, RaftkvError
from raftkv.launcher import reserve_ports
from tools.bench.common.harness import echo, make_parser, make_temp_directory, report_verdict, run_main
from tools.harness.pages import ROOT, extract_section, find_code_blocks, read_doc_page

PAGE = "docs/operations/kubernetes.md"
WRITE_INTERVAL_S = 0.1
DEADLINE_S = 180.0
DRAIN_S = 20
EXAMPLE_TIME = "2026-12-27T09:00:00Z"
# These values fit a small machine, and make the check of a wrong image time out sooner.
SMALL_MACHINE_FLAGS = (
    "--set resources.requests.cpu=100m,resources.requests.memory=256Mi,checkTimeoutSeconds=45"
)


def read_commands(heading: str) -> list[str]:
    """Return the shell code blocks in a section of the page."""
    return [
        textwrap.dedent(block)
        for block in find_code_blocks(extract_section(read_doc_page(PAGE), heading), "sh")
    ]


def wait_until(condition: Callable[[], object], description: str) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"gave up waiting until {description}"
        time.sleep(1)


class KubernetesShell:
    """Runs commands in ``directory``, where kubectl and helm use ``namespace``."""

    def __init__(self, directory: Path, namespace: str) -> None:
        self.directory = directory
        self.namespace = namespace
        self.substitutions: dict[str, str] = {}
        """Replacements for the page's example values, such as an image name."""
        self._env = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        self.run("umask 077; kubectl config view --raw --flatten --minify >kubeconfig")
        self._env["KUBECONFIG"] = str(directory / "kubeconfig")
        self.run(f"kubectl config set-context --current --namespace {namespace}")

    def run(self, script: str, *, fails: bool = False) -> str:
        """Run a script and return its stdout. With ``fails``, expect a failure, and include stderr."""
        for example, actual in self.substitutions.items():
            script = script.replace(example, actual)
        command = ["bash", "-e", "-c", script]
        result = subprocess.run(
            command, cwd=self.directory, env=self._env, capture_output=True, text=True, check=False
        )
        output = result.stdout + result.stderr
        assert bool(result.returncode) == fails, f"exit code {result.returncode} of:\n{script}\n{output}"
        return output if fails else result.stdout

    def json(self, command: str) -> Any:
        return json.loads(self.run(f"{command} --output json"))


class BackgroundWriter:
    """Writes a new key ten times a second, with the client's default settings."""

    def __init__(self, connect: Callable[[], Client]) -> None:
        self._connect = connect
        self._prefix = f"shop/{secrets.token_hex(4)}/"
        self._stop = threading.Event()
        self.acknowledged: dict[str, tuple[float, float]] = {}
        """The start and end time of each key's write."""
        self.failures: list[str] = []

    def __enter__(self) -> BackgroundWriter:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start writing with a new client."""
        self._client = self._connect()
        self._stop.clear()
        self._thread = threading.Thread(target=self._write)
        self._thread.start()

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()
        self._client.close()

    def _write(self) -> None:
        while not self._stop.wait(WRITE_INTERVAL_S):
            key = f"{self._prefix}{time.time_ns()}"
            started = time.time()
            try:
                self._client.put(key, key)
            except RaftkvError as error:
                self.failures.append(f"{datetime.now(UTC):%T} {error!r}")
            else:
                self.acknowledged[key] = (started, time.time())

    def wait_for_more(self) -> None:
        target = len(self.acknowledged) + 10
        wait_until(lambda: len(self.acknowledged) >= target, "writes succeed")

    def read_stored_keys(self) -> set[str]:
        return {item.key for item in self._client.scan(self._prefix) if item.text == item.key}

    def find_lost_keys(self) -> set[str]:
        expected = set(self.acknowledged)
        return expected - self.read_stored_keys()


class ChartSteps:
    """The test's steps. Each public method is a step that the command line can select by name."""

    def __init__(self, shell: KubernetesShell, writer: BackgroundWriter, image: str) -> None:
        self._shell = shell
        self._writer = writer
        self._image = image

    def update(self) -> None:
        before = self._get_pod_uids()
        self._shell.run(read_commands("Update")[0])
        self._expect_members(3)
        assert not before.items() & self._get_pod_uids().items(), "a pod wasn't updated"

    def wrong_image(self) -> None:
        upgrade, rollback = read_commands("Update")
        wrong = re.sub(r"image=\S+", r"\g<0>-missing", upgrade).rstrip()
        before = self._get_pod_uids()
        self._set_rollback_target()
        self._shell.run(wrong, fails=True)
        assert self._get_pod_uids() == before, "a pod was restarted"
        self._shell.run(f"{wrong} --no-hooks --timeout 25s", fails=True)
        assert {name for name, _ in before.items() - self._get_pod_uids().items()} == {"raftkv-2"}
        self._shell.run(rollback)
        self._expect_members(3)

    def pod_out(self) -> None:
        before = self._get_pod_uids()
        self._shell.run(f"kubectl set image pod/raftkv-0 raftkv={self._image}-missing")
        self._shell.run("kubectl wait pod/raftkv-0 --for condition=Ready=false --timeout 2m")
        output = self._shell.run(
            f"{read_commands('Update')[0].rstrip()} --set options.log-level=info", fails=True
        )
        assert "Upgrade refused: the pod raftkv-0 isn't ready" in output, output
        assert self._get_pod_uids() == before, "a pod was restarted"
        self._shell.run("kubectl delete pod raftkv-0")
        self._expect_members(3)

    def scale(self) -> None:
        up, down = read_commands("Scale")
        before = self._get_pod_uids()
        self._set_rollback_target()
        self._shell.run(up)
        self._expect_members(5)
        output = self._shell.run(read_commands("Update")[1], fails=True)
        assert "would change the number of members from 5 to 3" in output, output
        self._shell.run("helm rollback raftkv")
        self._shell.run("helm upgrade raftkv deploy/chart --reuse-values --wait --set members=null")
        self._expect_members(5)
        self._shell.run(down)
        self._expect_members(3)
        wait_until(lambda: "data-raftkv-3" not in self._shell.run("kubectl get pvc"), "the disks are deleted")
        assert self._get_pod_uids() == before, "a pod was restarted"

    def lost_disk(self) -> None:
        self._shell.run(read_commands("Replace a lost disk")[0])
        self._expect_members(3)
        assert "Added this node to the cluster" in self._shell.run("kubectl logs raftkv-0")

    def drain(self) -> None:
        drain, uncordon = read_commands("Drain a machine")
        self._shell.substitutions["worker-1"] = self._shell.json("kubectl get pod raftkv-0")["spec"][
            "nodeName"
        ]
        before = self._get_pod_uids()
        try:
            # If the evicted member can't be rescheduled, the drain waits forever.
            self._shell.run(f"timeout {DRAIN_S} {drain.rstrip()} || [ $? = 124 ]")
            assert before.items() - self._get_pod_uids().items(), "no member was evicted"
        finally:
            self._shell.run(uncordon)
        self._expect_members(3)

    def new_ca(self) -> None:
        self._shell.run("".join(read_commands("Replace the CA")))
        self._shell.run("kubectl exec raftkv-0 -- cat /tls/ca.crt | cmp - new/ca.crt")
        assert "File exists" in self._shell.run(read_commands("Replace the CA")[1], fails=True)
        self._expect_members(3)

    def restore(self) -> None:
        shell = self._shell
        shell.substitutions["s3://backups/prod"] = f"s3://backups/prod-{secrets.token_hex(4)}"
        start_backup, save_file, save_secrets = read_commands("Back up")
        from_s3, copy_file, from_file, reinstall = read_commands("Restore")
        with _running_minio(shell) as host:
            shell.run("kubectl delete secret raftkv-s3 --ignore-not-found")
            shell.run(start_backup + save_secrets)
            self._writer.stop()
            shell.run(save_file)
            file_time = time.time()
            self._writer.start()
            self._expect_rejection(from_s3.replace(EXAMPLE_TIME, "2020-01-01T00:00Z"), "The backup begins at")
            earlier = datetime.now(UTC).replace(microsecond=0)
            self._writer.wait_for_more()
            later = datetime.now(UTC).replace(microsecond=0)
            self._upgrade_with_unresponsive_s3(host)

            self._restore_to(later.timestamp(), from_s3.replace(EXAMPLE_TIME, later.isoformat()))
            again = from_s3.replace(EXAMPLE_TIME, earlier.isoformat()).replace("prod-2", "prod-2b")
            self._restore_to(earlier.timestamp(), again)
            self._expect_rejection(from_file.replace("--set restore.at= ", ""), "Add --set restore.at=")
            self._restore_to(file_time, copy_file + from_file)
            self._restore_into_new_namespace(reinstall)
            shell.run("helm upgrade raftkv deploy/chart --reuse-values --wait --set backup.url=")
        # The restore values are still in place, and the backup is gone.
        shell.run("kubectl delete pod raftkv-1")
        self._expect_members(3)
        self.lost_disk()

    def _expect_rejection(self, script: str, reason: str) -> None:
        before = self._get_pod_uids()
        output = self._shell.run(script, fails=True)
        assert reason in output, output
        assert self._get_pod_uids() == before, "a pod was restarted"
        echo(f"  refused: {reason}")

    def _upgrade_with_unresponsive_s3(self, host: str) -> None:
        """Check that Helm fails, and that the working backup keeps running."""
        shell = self._shell
        backup_pods = "kubectl get pods --selector app.kubernetes.io/component=backup"
        (working,) = shell.json(backup_pods)["items"]
        self._set_rollback_target()
        with socket.create_server((host, 0)) as unresponsive:
            shell.run(
                f"sed 's/{host}:.*/{host}:{unresponsive.getsockname()[1]}/' s3.env >unresponsive.env\n"
                "kubectl create secret generic unresponsive --from-env-file unresponsive.env"
            )
            self._expect_rejection(
                "helm upgrade raftkv deploy/chart --reuse-values --wait --timeout 45s "
                "--set s3Secret=unresponsive",
                "raftkv-backup",
            )
            assert select.select([unresponsive], [], [], 0)[0], "the new backup never connected"
            pods = shell.json(backup_pods)["items"]
            ready = [
                pod["metadata"]["name"] for pod in pods if pod["status"]["containerStatuses"][0]["ready"]
            ]
            assert ready == [working["metadata"]["name"]], ready
        shell.run(f"{read_commands('Update')[1]}kubectl delete secret unresponsive")

    def _restore_to(self, restore_point: float, script: str) -> None:
        """Run a restore, and check that the running client continues to work."""
        assert not self._writer.failures, self._writer.failures
        started = time.time()
        self._shell.run(script)
        ended = time.time()
        self._writer.wait_for_more()
        self._check_restored(restore_point, started, ended)
        assert not self._writer.find_lost_keys(), "writes before the restored point in time are missing"

    def _restore_into_new_namespace(self, script: str) -> None:
        """Lose everything except the backup and the saved Secrets. The client keeps its CA and token."""
        self._writer.stop()
        # A graceful shutdown copies the last writes.
        self._shell.run("kubectl delete deployment raftkv-backup --cascade=foreground")
        _install(self._shell, script)
        self._writer.start()
        assert not self._writer.find_lost_keys(), "writes are missing in the new installation"
        echo("  restored into a new installation")

    def _check_restored(self, restore_point: float, started: float, ended: float) -> None:
        """Check that writes after ``restore_point`` are gone. Stop tracking writes that may be undone."""
        writer = self._writer
        stored = self._writer.read_stored_keys()
        for key, (sent, acked) in list(writer.acknowledged.items()):
            assert not (sent > restore_point and acked < started and key in stored), (
                f"{key} was written after the moment"
            )
            if acked > restore_point and sent < ended:
                del writer.acknowledged[key]
        echo(f"  {len(writer.failures)} calls failed during the restore")
        writer.failures.clear()

    def _set_rollback_target(self) -> None:
        """Point the page's rollback command at the currently deployed revision."""
        history = self._shell.json("helm history raftkv")
        revision = max(release["revision"] for release in history if release["status"] == "deployed")
        self._shell.substitutions["rollback raftkv 4"] = f"rollback raftkv {revision}"

    def _get_pod_uids(self) -> dict[str, str]:
        """Return the UID of each member's pod, by name."""
        pods = self._shell.json("kubectl get pods --selector app.kubernetes.io/component=member")["items"]
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in pods}

    def _expect_members(self, count: int) -> None:
        def are_ready() -> bool:
            status = self._shell.json("kubectl get statefulset raftkv")["status"]
            return bool(status["replicas"] == status.get("availableReplicas") == count)

        wait_until(are_ready, f"{count} pods are ready")
        members = self._shell.json("kubectl exec service/raftkv -- raftkv members")["members"]
        voters = [
            member["id"] for member in members if member["healthy"] and member["role"] in ("leader", "voter")
        ]
        assert len(members) == count, members
        assert voters == [f"raftkv-{n}" for n in range(count)], members


STEPS = ["install", *(name.replace("_", "-") for name in vars(ChartSteps) if not name.startswith("_"))]


@contextmanager
def _running_minio(shell: KubernetesShell) -> Iterator[str]:
    """Run MinIO where the pods reach it, with the bucket "backups", and write ``s3.env``. Yield its host."""
    with socket.socket(type=socket.SOCK_DGRAM) as route:
        route.connect((shell.json("kubectl get pod raftkv-0")["status"]["podIP"], 8000))
        host = route.getsockname()[0]
        (port,) = reserve_ports(1)
    bucket = shell.directory / "minio" / "backups"
    password = secrets.token_hex(16)
    bucket.mkdir(parents=True)
    (shell.directory / "s3.env").write_text(
        f"AWS_ACCESS_KEY_ID=raftkv\nAWS_SECRET_ACCESS_KEY={password}\nAWS_REGION=us-east-1\n"
        f"AWS_ENDPOINT_URL=http://{host}:{port}\nAWS_ALLOW_HTTP=true\n"
    )
    env = {
        "MINIO_ROOT_USER": "raftkv",
        "MINIO_ROOT_PASSWORD": password,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    command = ["minio", "server", "--quiet", "--address", f"{host}:{port}", str(bucket.parent)]
    with subprocess.Popen(command, env=os.environ | env, stdout=subprocess.DEVNULL) as server:
        try:
            yield host
        finally:
            server.kill()


def _install(shell: KubernetesShell, script: str) -> None:
    """Run ``script``, which installs the chart, in an empty namespace."""
    namespace = shell.namespace
    shell.run(
        f"kubectl delete namespace {namespace} --ignore-not-found; kubectl create namespace {namespace}"
    )
    # The chart must work under the strictest Pod Security Standard.
    shell.run(f"kubectl label namespace {namespace} pod-security.kubernetes.io/enforce=restricted")
    shell.run(script.replace("--wait", f"--wait {SMALL_MACHINE_FLAGS}"))


def _client_factory(shell: KubernetesShell) -> Callable[[], Client]:
    """Return a function that creates a client with the credentials and the variables of the page."""
    credentials, variables = read_commands("Connect a client")
    shell.run(credentials)
    settings = dict(re.findall(r"RAFTKV_(\w+)=(.*)", shell.run(f"{variables}env")))
    ca = shell.directory / settings["CA"]
    token = shell.directory / settings["TOKEN_FILE"]
    return partial(Client, settings["ENDPOINTS"], ca=ca, token=token)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_parser("chart", __doc__)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"by default all: {', '.join(STEPS)}")
    parser.add_argument("--image", required=True, help="an image of this checkout that the cluster can use")
    parser.add_argument("--new-image", required=True, help="the image to update to; another tag is enough")
    parser.add_argument(
        "--chart", type=Path, default=ROOT / "deploy/chart", help="the chart, such as the .tgz file in dist/"
    )
    parser.add_argument("--namespace", default="raftkv-e2e", help="the namespace to use")
    options = parser.parse_args(arguments)
    if unknown := set(options.steps) - set(STEPS):
        parser.error(f"there is no step {min(unknown)}: choose from {', '.join(STEPS)}")
    if missing := [name for name in ("kubectl", "helm", "minio") if shutil.which(name) is None]:
        parser.error(f"install {' and '.join(missing)} first")
    steps = options.steps or STEPS
    violations = []
    with ExitStack() as stack:
        directory = make_temp_directory(options.directory)
        stack.callback(shutil.rmtree, directory)
        shell = KubernetesShell(directory, options.namespace)
        shell.substitutions = {
            "deploy/chart": shlex.quote(str(options.chart.resolve())),
            "registry.example.com/raftkv:0.12.0": options.image,
            "registry.example.com/raftkv:0.12.1": options.new_image,
            "raftkv.default.svc": f"raftkv.{options.namespace}.svc",
        }
        if "install" in steps:
            started = time.time()
            _install(shell, read_commands("Install")[1])
            echo(f"install: {time.time() - started:.0f} s")
        writer = stack.enter_context(BackgroundWriter(_client_factory(shell)))
        for name in (name for name in steps if name != "install"):
            started = time.time()
            getattr(ChartSteps(shell, writer, options.image), name.replace("-", "_"))()
            writer.wait_for_more()
            violations += [f"{name}: a call failed: {failure}" for failure in writer.failures]
            writer.failures.clear()
            assert not (lost := writer.find_lost_keys()), f"{name}: {len(lost)} acknowledged writes were lost"
            took_s = [acked - sent for sent, acked in list(writer.acknowledged.values()) if acked > started]
            echo(f"{name}: {time.time() - started:.0f} s, {len(took_s)} writes, slowest {max(took_s):.2f} s")
    return report_verdict("chart", violations)


if __name__ == "__main__":
    run_main(main)
