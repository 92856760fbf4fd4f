"""Tests for the Helm chart's pre-install, pre-upgrade and pre-rollback hooks."""

import time
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import pytest
from click.testing import CliRunner, Result
from cryptography import x509

from raftkv import Client
from raftkv.base.certificate_names import NODE_URI
from raftkv.cli import main
from raftkv.cli.kubernetes import hooks
from raftkv.cli.kubernetes.release import HelmReleaseChange, HelmReleasePreparer
from raftkv.cli.output import CliError
from raftkv.client.calls.cluster import Member, Members
from raftkv.errors import NoQuorum


@dataclass
class FakeRelease:
    """The namespace and the cluster of the release "kv". ``replicas`` is None before its installation."""

    replicas: int | None
    restore: str = ""
    leader: str | None = "kv-1"
    answers: bool = True
    secrets: dict[str, dict[str, str]] = field(default_factory=dict)
    changes: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        names = [f"kv-{n}" for n in range(self.replicas or 0)]
        ready = {"conditions": [{"type": "Ready", "status": "True"}]}
        self.pods: dict[str, Any] = {name: {"metadata": {"name": name}, "status": ready} for name in names}
        self.disks = [f"data-{name}" for name in names]
        self.listed = {name: Member(name, "", "voter", 1, 0, healthy=True) for name in names}

    def prepare(self, change: HelmReleaseChange) -> None:
        HelmReleasePreparer("kv", self, lambda: nullcontext(cast("Client", self))).prepare_change(change)

    def request(self, method: str, path: str, body: Any = None) -> dict[str, Any] | None:
        match method, *path.partition("?")[0].split("/"):
            case "GET", "statefulsets", "kv" if self.replicas is not None:
                annotations = {"raftkv/restore": self.restore}
                return {"metadata": {"annotations": annotations}, "spec": {"replicas": self.replicas}}
            case "GET", "pods":
                return {"items": list(self.pods.values())}
            case "GET", "persistentvolumeclaims":
                return {"items": [{"metadata": {"name": name}} for name in self.disks]}
            case "DELETE", "persistentvolumeclaims", name:
                self.changes.append(f"delete {name}")
            case "POST", "secrets" if body["metadata"]["name"] not in self.secrets:
                self.secrets[body["metadata"]["name"]] = body["stringData"]
                return dict(body)
        return None

    def members(self) -> Members:
        if not self.answers:
            raise NoQuorum("no node answers")
        return Members(tuple(self.listed.values()), self.leader, document={})

    def remove_member(self, node: str) -> None:
        del self.listed[node]
        self.changes.append(f"remove {node}")

    def fail(self, node: str) -> None:
        self.listed[node] = replace(self.listed[node], healthy=False)
        self.pods[node]["status"] = {}


def test_install_creates_missing_secrets_and_keeps_existing_ones() -> None:
    world = FakeRelease(None, secrets={"kv-root-token": {"root.token": "mine"}})
    world.prepare(HelmReleaseChange(3, certificate_hosts=["kv", "*.kv-peers"]))
    assert world.secrets["kv-root-token"] == {"root.token": "mine"}
    assert world.secrets["kv-tls"].keys() == {"ca.crt", "tls.crt", "tls.key"}
    certificate = x509.load_pem_x509_certificate(world.secrets["kv-tls"]["tls.crt"].encode())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {"kv", "*.kv-peers", NODE_URI} <= {name.value for name in names}


def test_install_without_certificate_hosts_creates_no_tls_secret() -> None:
    world = FakeRelease(None)
    world.prepare(HelmReleaseChange(3))
    assert world.secrets.keys() == {"kv-root-token"}


def test_install_is_rejected_with_fewer_members_than_leftover_volumes() -> None:
    world = FakeRelease(5)
    world.replicas = None
    with pytest.raises(CliError, match="--set members=5"):
        world.prepare(HelmReleaseChange(3))
    world.prepare(HelmReleaseChange(5, may_scale=True))


@pytest.mark.parametrize(
    "change",
    [HelmReleaseChange(3), HelmReleaseChange(3, may_scale=True), HelmReleaseChange(5, may_scale=True)],
)
def test_upgrade_of_healthy_cluster_removes_no_members_or_volumes(change: HelmReleaseChange) -> None:
    world = FakeRelease(3)
    world.prepare(change)
    assert not world.changes
    assert not world.secrets


OBSTACLES = {
    "the pod kv-0 isn't ready": lambda world: world.pods.pop("kv-0"),
    "the pod kv-1 isn't ready": lambda world: world.pods["kv-1"]["metadata"].update(deletionTimestamp="now"),
    "the pod kv-2 isn't ready": lambda world: world.fail("kv-2"),
    "kv-0 isn't a member": lambda world: world.listed.pop("kv-0"),
    "kv-0 doesn't vote yet": lambda world: world.listed.update(
        {"kv-0": Member("kv-0", "", "learner", 1, 0, True)}
    ),
    "kv-1 is catching up": lambda world: world.listed.update(
        {"kv-1": Member("kv-1", "", "voter", 1, 9, True, catching_up=True)}
    ),
    "n9 doesn't respond": lambda world: world.listed.update(n9=Member("n9", "", "voter", 1, 0, False)),
    "has no leader": lambda world: setattr(world, "leader", None),
    "the cluster doesn't respond": lambda world: setattr(world, "answers", False),
}


@pytest.mark.parametrize("replicas", [5, 3])
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_upgrade_is_rejected_while_cluster_is_unhealthy(obstacle: str, replicas: int) -> None:
    world = FakeRelease(5, restore="left in place")
    OBSTACLES[obstacle](world)
    with pytest.raises(CliError, match=f"Upgrade refused: .*{obstacle}.*--no-hooks"):
        world.prepare(HelmReleaseChange(replicas, may_scale=True, restore_digest="left in place"))
    assert not world.changes


def test_scale_down_removes_member_that_is_catching_up_first() -> None:
    world = FakeRelease(5)
    world.listed["kv-4"] = replace(world.listed["kv-4"], catching_up=True)
    world.prepare(HelmReleaseChange(3, may_scale=True))
    assert world.changes[:2] == ["remove kv-4", "remove kv-3"]


def test_scale_down_removes_unhealthy_members_first_and_volumes_last() -> None:
    world = FakeRelease(5)
    world.fail("kv-4")
    world.prepare(HelmReleaseChange(3, may_scale=True))
    assert world.changes == ["remove kv-4", "remove kv-3", "delete data-kv-3", "delete data-kv-4"]
    # Helm may fail after the hook, so the hook must succeed again.
    world.prepare(HelmReleaseChange(3, may_scale=True))
    assert list(world.listed) == ["kv-0", "kv-1", "kv-2"]


def test_scale_up_keeps_members_whose_pods_were_stopped_manually() -> None:
    world = FakeRelease(5)
    world.fail("kv-3")
    world.fail("kv-4")
    world.replicas = 3
    world.prepare(HelmReleaseChange(5, may_scale=True))
    assert not world.changes


@pytest.mark.parametrize(
    "change", [HelmReleaseChange(3), HelmReleaseChange(7), HelmReleaseChange(3, is_rollback=True)]
)
def test_member_count_change_is_rejected_by_default(change: HelmReleaseChange) -> None:
    world = FakeRelease(5)
    with pytest.raises(CliError, match="would change the number of members from 5"):
        world.prepare(change)
    assert not world.changes


@pytest.mark.parametrize(
    "change",
    [
        HelmReleaseChange(3, restore_digest="new"),
        HelmReleaseChange(3, restore_digest="old", is_rollback=True),
    ],
)
def test_backup_restore_and_helm_rollback_are_allowed_while_cluster_is_down(
    change: HelmReleaseChange,
) -> None:
    world = FakeRelease(3, restore="old", answers=False)
    world.pods.clear()
    world.prepare(change)


def test_helm_rollback_that_would_trigger_backup_restore_is_rejected() -> None:
    with pytest.raises(CliError, match="would replace the data"):
        FakeRelease(3, restore="second").prepare(
            HelmReleaseChange(3, restore_digest="first", is_rollback=True)
        )


def test_restore_combined_with_scale_down_is_rejected() -> None:
    with pytest.raises(CliError, match="scale down afterwards"):
        FakeRelease(5).prepare(HelmReleaseChange(3, may_scale=True, restore_digest="new"))


def verify_backup(source: Path, moment: str) -> Result:
    """Run the hook as it runs before an installation, when the Secrets' files don't exist."""
    env = {
        "RAFTKV_ENDPOINTS": "https://127.0.0.1:1",
        "RAFTKV_CA": str(source / "ca.crt"),
        "RAFTKV_TOKEN_FILE": str(source / "root.token"),
        "RAFTKV_RESTORE_FROM": str(source),
        "RAFTKV_RESTORE_AT": moment,
    }
    return CliRunner().invoke(main, ["kubernetes", "verify-backup"], env=env)


@pytest.mark.parametrize(
    ("moment", "reason"), [("latest", "has no backup"), ("noon", "is not a point in time")]
)
def test_restore_is_rejected_if_backup_is_missing_or_time_is_invalid(
    moment: str, reason: str, tmp_path: Path
) -> None:
    result = verify_backup(tmp_path, moment)
    assert result.exit_code == 1
    assert "Restore refused" in result.output
    assert reason in result.output


def test_restore_is_rejected_if_local_time_occurred_twice(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        result = verify_backup(tmp_path, "2025-10-26T02:30")
    time.tzset()
    assert "Restore refused: 2025-10-26T02:30 occurred twice" in result.output


def test_verify_backup_hook_passes_without_backup_once_restore_has_finished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hooks, "_fetch_restore_pending_reason", lambda endpoints, mark: "")
    assert verify_backup(tmp_path, "").exit_code == 0
