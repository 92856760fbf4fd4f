"""Safety checks and preparation before Helm installs, upgrades or rolls back a release.

- An upgrade requires the members whose pods remain to be healthy, because Kubernetes restarts the pods one by
  one even if another pod is down.
- A member is removed from the cluster before its pod is deleted, and only if the user explicitly set the
  member count.
- Restores and rollbacks don't require healthy members, because they are used to recover from failures.
- Every step is idempotent, because Helm may fail after any of them.

A pod's *ordinal* is its number in the StatefulSet, such as 2 for "kv-2". Its member and its volume claim have
the same ordinal.
"""

import re
import secrets
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import click

from raftkv import Client, RaftkvError
from raftkv.cli.admin.cert import MAX_VALIDITY_DAYS, load_or_create_ca
from raftkv.cli.kubernetes.api import KubernetesClient
from raftkv.cli.output import CliError
from raftkv.client.calls.cluster import Members

# The StatefulSet annotation that holds the ``restore_digest`` of the latest restore. It stays set after the
# chart's ``restore.*`` values are removed.
_RESTORE_ANNOTATION = "raftkv/restore"
_NOTHING_CHANGED = "Nothing was changed"

# The ordinal of a member or volume that isn't part of this release. It is lower than every real ordinal.
_EXTERNAL_ORDINAL = -1


@dataclass(frozen=True, slots=True)
class HelmReleaseChange:
    """The change that Helm is about to apply to a release."""

    replicas: int
    may_scale: bool = False
    """Whether the user explicitly requested this member count."""
    restore_digest: str = ""
    """A digest of the chart's ``restore.*`` values, or "" if unset. A new digest triggers a restore."""
    is_rollback: bool = False
    certificate_hosts: Sequence[str] = ()
    """Host names for a new cluster's certificate. If empty, no certificate is created."""


class HelmReleasePreparer:
    """Prepares the Helm release ``name`` for a change. ``connect`` opens a client for its raftkv cluster."""

    def __init__(
        self, name: str, kubernetes: KubernetesClient, connect: Callable[[], AbstractContextManager[Client]]
    ) -> None:
        self._name = name
        self._kubernetes = kubernetes
        self._connect = connect

    def prepare_change(self, change: HelmReleaseChange) -> None:
        """Check that ``change`` is safe, and prepare the release for it.

        Raises ``CliError`` if Helm must not proceed, or ``RaftkvError`` if removing a member fails.
        """
        stateful_set = self._kubernetes.request("GET", f"statefulsets/{self._name}")
        if stateful_set is None:
            self._prepare_installation(change)
            return
        current_replicas = stateful_set["spec"]["replicas"]
        applied_digest = stateful_set["metadata"].get("annotations", {}).get(_RESTORE_ANNOTATION, "")
        is_restore = change.restore_digest not in ("", applied_digest)
        resize_reason = f"it would change the number of members from {current_replicas} to {change.replicas}"
        if change.is_rollback:
            if is_restore:
                raise self._make_rollback_refused_error(
                    "that revision has different restore values, and would replace the data"
                )
            if change.replicas != current_replicas:
                raise self._make_rollback_refused_error(resize_reason)
        elif change.replicas != current_replicas and not change.may_scale:
            raise CliError(
                f"Upgrade refused: {resize_reason}. {_NOTHING_CHANGED}. Add --set members={current_replicas}"
            )
        elif is_restore:
            if change.replicas < current_replicas:
                raise CliError(
                    f"Restore refused: it can't remove members. {_NOTHING_CHANGED}. "
                    f"Restore with --set members={current_replicas}, and scale down afterwards"
                )
        else:
            self._prepare_upgrade(change, current_replicas)

    def _make_rollback_refused_error(self, reason: str) -> CliError:
        # Helm 4.2 leaves the release pending if this hook fails, and then rejects all upgrades.
        return CliError(
            f"Rollback refused: {reason}. {_NOTHING_CHANGED}. Helm keeps this rollback pending: end it with "
            f"'helm rollback {self._name}', without a revision. Then use helm upgrade instead"
        )

    def _prepare_installation(self, change: HelmReleaseChange) -> None:
        # An earlier installation may have left volumes behind, and each of their members needs a pod.
        claims_by_ordinal = self._fetch_resources_by_ordinal("persistentvolumeclaims")
        min_replicas = max(claims_by_ordinal) + 1 if claims_by_ordinal else 0
        if min_replicas > change.replicas:
            raise CliError(
                f"Installation refused: there are disks of {min_replicas} members, "
                f"but only {change.replicas} would start. {_NOTHING_CHANGED}. "
                f"Use --set members={min_replicas}, or delete the disks"
            )
        self._create_secret_if_missing("root-token", {"root.token": secrets.token_hex(32)})
        if change.certificate_hosts:
            # The CA's private key is discarded, so that it can never sign anything else.
            with tempfile.TemporaryDirectory() as directory:
                files = load_or_create_ca(Path(directory)).issue_node_cert(
                    change.certificate_hosts, MAX_VALIDITY_DAYS
                )
                self._create_secret_if_missing("tls", {file.name: file.read_text() for file in files})

    def _create_secret_if_missing(self, suffix: str, files: dict[str, str]) -> None:
        name = f"{self._name}-{suffix}"
        if self._kubernetes.request("POST", "secrets", {"metadata": {"name": name}, "stringData": files}):
            click.echo(f"Created the Secret {name}")

    def _prepare_upgrade(self, change: HelmReleaseChange, current_replicas: int) -> None:
        """Check that the remaining members are healthy, then remove surplus members and their volumes.

        For example, to scale the release "kv" from 5 replicas to 3, kv-0 to kv-2 must be healthy, and kv-3
        and kv-4 are removed. A member outside this release must be healthy too, and is never removed.
        """
        # The pods with ordinals below this count exist both before and after the upgrade.
        retained_count = min(current_replicas, change.replicas)
        _require_no_upgrade_blockers(list(self._describe_unready_pods(range(retained_count))))
        with self._connect() as client:
            try:
                membership = client.members()
            except RaftkvError as error:
                raise _make_upgrade_refused_error([f"the cluster doesn't respond ({error})"]) from error
            # A member's id is its pod's name.
            ordinals = {member.id: self._parse_ordinal(member.id) for member in membership.members}
            if change.may_scale:
                leaving = [node for node, ordinal in ordinals.items() if ordinal >= change.replicas]

                # Members with higher ordinals needn't be healthy. Either they are leaving, or the StatefulSet
                # was scaled down manually and this upgrade brings their pods back.
                must_be_healthy = {node for node, ordinal in ordinals.items() if ordinal < retained_count}
            else:
                leaving = []
                must_be_healthy = set(ordinals)

            # Every retained pod must also be a member.
            must_be_healthy |= {f"{self._name}-{ordinal}" for ordinal in range(retained_count)}
            _require_no_upgrade_blockers(list(_describe_unready_members(membership, sorted(must_be_healthy))))
            # Remove members that are unhealthy or catching up first, so that the others remain a majority.
            leaving.sort(key=lambda node: (membership[node].healthy, not membership[node].catching_up))
            for node in leaving:
                client.remove_member(node)
                click.echo(f"Removed the member {node}")
        if change.may_scale:
            # Kubernetes defers deleting each volume until its pod is gone.
            claims_by_ordinal = self._fetch_resources_by_ordinal("persistentvolumeclaims")
            for ordinal in sorted(claims_by_ordinal.keys() - range(change.replicas)):
                self._kubernetes.request("DELETE", f"persistentvolumeclaims/data-{self._name}-{ordinal}")

    def _describe_unready_pods(self, ordinals: range) -> Iterator[str]:
        pods_by_ordinal = self._fetch_resources_by_ordinal("pods")
        for ordinal in ordinals:
            conditions = pods_by_ordinal.get(ordinal, {}).get("status", {}).get("conditions", [])
            if not any(
                condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions
            ):
                yield f"the pod {self._name}-{ordinal} isn't ready"

    def _fetch_resources_by_ordinal(self, kind: str) -> dict[int, dict[str, Any]]:
        """Return the members' pods or volume claims by ordinal, excluding any that are being deleted."""
        labels = f"app.kubernetes.io/instance={self._name},app.kubernetes.io/component=member"
        response = self._kubernetes.request("GET", f"{kind}?{urlencode({'labelSelector': labels})}") or {}
        resources: dict[int, dict[str, Any]] = {}
        for resource in response.get("items", []):
            if "deletionTimestamp" in resource["metadata"]:
                continue
            ordinal = self._parse_ordinal(resource["metadata"]["name"])
            if ordinal != _EXTERNAL_ORDINAL:
                resources[ordinal] = resource
        return resources

    def _parse_ordinal(self, name: str) -> int:
        """Return the StatefulSet ordinal in a member or volume name, such as 2 for "kv-2" or "data-kv-2"."""
        match = re.fullmatch(rf"(?:data-)?{re.escape(self._name)}-([0-9]+)", name)
        return int(match[1]) if match else _EXTERNAL_ORDINAL


def _describe_unready_members(membership: Members, must_be_healthy: Sequence[str]) -> Iterator[str]:
    if not membership.leader:
        yield "the cluster has no leader"
    members = {member.id: member for member in membership.members}
    for node in must_be_healthy:
        if node not in members:
            yield f"{node} isn't a member"
        elif not members[node].healthy:
            yield f"the member {node} doesn't respond"
        elif members[node].role not in ("leader", "voter"):
            yield f"the member {node} doesn't vote yet"
        elif members[node].catching_up:
            yield f"the member {node} is catching up"


def _require_no_upgrade_blockers(blockers: Sequence[str]) -> None:
    if blockers:
        raise _make_upgrade_refused_error(blockers)


def _make_upgrade_refused_error(blockers: Sequence[str]) -> CliError:
    return CliError(
        f"Upgrade refused: {', and '.join(blockers)}. Restarting another member could stop the store. "
        f"{_NOTHING_CHANGED}. Try again when all members are healthy, or force the upgrade with --no-hooks"
    )
