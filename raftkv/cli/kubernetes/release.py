"""Checks and prepares a change of a Helm release, before Helm makes it.

- Kubernetes restarts one pod after the other, even if another pod is out. So an upgrade needs all members.
- A member is removed before its pod is, and only if the number of members was asked for.
- A restore and a rollback are ways out of a failure, so they don't need all members.
- Each step can be repeated, because Helm may fail after any of them.
"""

from __future__ import annotations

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

_RESTORE_ANNOTATION = "raftkv/restore"
_UNCHANGED = "Nothing was changed"


@dataclass(frozen=True, slots=True)
class ReleaseChange:
    """What Helm is about to apply."""

    replicas: int
    may_scale: bool = False
    """Whether the user has asked for this number of members."""
    restore_digest: str = ""
    """A digest of the restore values, or "" if there is nothing to restore."""
    is_rollback: bool = False
    hosts: Sequence[str] = ()
    """The names for the certificate of a new cluster. Without any, no certificate is created."""


class HelmRelease:
    """The objects of the release ``name``. ``connect`` returns a client of its cluster."""

    def __init__(
        self, name: str, namespace: KubernetesClient, connect: Callable[[], AbstractContextManager[Client]]
    ) -> None:
        self._name = name
        self._kubernetes = namespace
        self._connect = connect

    def prepare_change(self, change: ReleaseChange) -> None:
        """Raises ``CliError`` if Helm must not make the change, or ``RaftkvError`` if a removal fails."""
        current = self._kubernetes.request("GET", f"statefulsets/{self._name}")
        if current is None:
            self._prepare_installation(change)
            return
        replicas = current["spec"]["replicas"]
        restored = current["metadata"].get("annotations", {}).get(_RESTORE_ANNOTATION, "")
        is_restore = change.restore_digest not in ("", restored)
        resizes = f"it would change the number of members from {replicas} to {change.replicas}"
        if change.is_rollback:
            if is_restore:
                raise self._make_rollback_error(
                    "that revision has other restore values, and would replace the data"
                )
            if change.replicas != replicas:
                raise self._make_rollback_error(resizes)
        elif change.replicas != replicas and not change.may_scale:
            raise CliError(f"Upgrade refused: {resizes}. {_UNCHANGED}. Add --set members={replicas}")
        elif not is_restore:
            self._prepare_upgrade(change, replicas)
        elif change.replicas < replicas:
            raise CliError(
                f"Restore refused: it can't remove members. {_UNCHANGED}. "
                f"Restore with --set members={replicas}, and scale down afterwards"
            )

    def _make_rollback_error(self, reason: str) -> CliError:
        # NB: Helm 4.2 leaves the release pending if this hook fails, and then rejects all upgrades.
        return CliError(
            f"Rollback refused: {reason}. {_UNCHANGED}. Helm keeps this rollback pending: end it with "
            f"'helm rollback {self._name}', without a revision. Then use helm upgrade instead"
        )

    def _prepare_installation(self, change: ReleaseChange) -> None:
        # An earlier installation may have left its disks, whose members all need a pod.
        needed = max(self._list_member_resources("persistentvolumeclaims"), default=-1) + 1
        if needed > change.replicas:
            raise CliError(
                f"Installation refused: there are disks of {needed} members, but only {change.replicas} "
                f"would start. {_UNCHANGED}. Use --set members={needed}, or delete the disks"
            )
        self._create_secret("root-token", {"root.token": secrets.token_hex(32)})
        if change.hosts:
            # The key of the CA isn't kept, so nothing else can ever be signed with it.
            with tempfile.TemporaryDirectory() as directory:
                files = load_or_create_ca(Path(directory)).issue_node_cert(change.hosts, MAX_VALIDITY_DAYS)
                self._create_secret("tls", {file.name: file.read_text() for file in files})

    def _create_secret(self, suffix: str, files: dict[str, str]) -> None:
        """Create the Secret, unless it exists."""
        name = f"{self._name}-{suffix}"
        if self._kubernetes.request("POST", "secrets", {"metadata": {"name": name}, "stringData": files}):
            click.echo(f"Created the Secret {name}")

    def _prepare_upgrade(self, change: ReleaseChange, replicas: int) -> None:
        staying = range(min(replicas, change.replicas))
        _require_no_blockers(list(self._describe_unready_pods(staying)))
        with self._connect() as client:
            try:
                found = client.members()
            except RaftkvError as error:
                raise _make_upgrade_error([f"the cluster doesn't answer ({error})"]) from error
            numbers = {each.id: self._parse_ordinal(each.id) for each in found.members}
            leaving = [
                node for node, number in numbers.items() if change.may_scale and number >= change.replicas
            ]
            # A member whose pod was stopped by hand returns with this upgrade, if it is asked for.
            needed = {
                node for node, number in numbers.items() if not change.may_scale or number < len(staying)
            }
            needed |= {f"{self._name}-{number}" for number in staying}
            _require_no_blockers(list(_describe_unready_members(found, sorted(needed))))
            # Members that are out are removed first, so that the working members stay a majority.
            for node in sorted(leaving, key=lambda node: found[node].healthy):
                client.remove_member(node)
                click.echo(f"Removed the member {node}")
        if change.may_scale:
            # Kubernetes keeps each disk until its pod is gone.
            for number in sorted(
                self._list_member_resources("persistentvolumeclaims").keys() - range(change.replicas)
            ):
                self._kubernetes.request("DELETE", f"persistentvolumeclaims/data-{self._name}-{number}")

    def _describe_unready_pods(self, numbers: range) -> Iterator[str]:
        pods = self._list_member_resources("pods")
        for number in numbers:
            conditions = pods.get(number, {}).get("status", {}).get("conditions", [])
            if not any(each["type"] == "Ready" and each["status"] == "True" for each in conditions):
                yield f"the pod {self._name}-{number} isn't ready"

    def _list_member_resources(self, kind: str) -> dict[int, dict[str, Any]]:
        """Return the members' pods or disks by their number, except for objects that are being deleted."""
        labels = f"app.kubernetes.io/instance={self._name},app.kubernetes.io/component=member"
        found = self._kubernetes.request("GET", f"{kind}?{urlencode({'labelSelector': labels})}") or {}
        return {
            number: each
            for each in found.get("items", [])
            if "deletionTimestamp" not in each["metadata"]
            and (number := self._parse_ordinal(each["metadata"]["name"])) >= 0
        }

    def _parse_ordinal(self, name: str) -> int:
        """Return the number in the name of a member or its disk, or -1 if it isn't from this release."""
        found = re.fullmatch(rf"(?:data-)?{re.escape(self._name)}-([0-9]+)", name)
        return int(found[1]) if found else -1


def _describe_unready_members(found: Members, needed: Sequence[str]) -> Iterator[str]:
    if not found.leader:
        yield "the cluster has no leader"
    members = {each.id: each for each in found.members}
    for node in needed:
        if node not in members:
            yield f"{node} isn't a member"
        elif not members[node].healthy:
            yield f"the member {node} doesn't respond"
        elif members[node].role not in ("leader", "voter"):
            yield f"the member {node} doesn't vote yet"


def _require_no_blockers(obstacles: Sequence[str]) -> None:
    if obstacles:
        raise _make_upgrade_error(obstacles)


def _make_upgrade_error(obstacles: Sequence[str]) -> CliError:
    return CliError(
        f"Upgrade refused: {', and '.join(obstacles)}. Restarting another member could stop the store. "
        f"{_UNCHANGED}. Try again when all members work, or force the upgrade with --no-hooks"
    )
