"""``raftkv restore``: create an initial member's data directory from a backup; and ``raftkv snapshot``."""

from __future__ import annotations

import os
import shutil
from datetime import datetime
from pathlib import Path
from typing import Any

import click

from raftkv import Client
from raftkv.base.platforms import require_unix
from raftkv.cli.backup.source import opened_backup, source_options
from raftkv.cli.options import output_option, with_client
from raftkv.cli.output import Failure, counted, reported, show, start_errors_reported

bump_revision_option = click.option(
    "--bump-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Skip N revisions. N must exceed the number used since the backup. Default: derived from the clock.",
)

NEXT_STEPS = """\
This is only group {group} of a sharded store. It serves nothing until you confirm it.
Start its members, and those of all other groups. Then run one of these:
- to replace the old group {group}: raftkv shards confirm --replace
- for a separate store, if all groups are restored: raftkv shards confirm
Give the URLs of the home cluster (g1) as --endpoints: the restored one, if it was restored.
Add --group NAME=URLS for each other group whose nodes have new addresses."""


@click.command()
@source_options
@click.option(
    "--data-dir", required=True, type=click.Path(path_type=Path), help="Empty directory for the node's data."
)
@click.option("--id", "node_id", required=True, help="Id of the node, as in --cluster.")
@click.option("--cluster", required=True, help="Members of the new cluster, as for raftkv serve.")
@click.option(
    "--group",
    metavar="NAME",
    help="Of a sharded store: the group to restore. Default: the first that raftkv snapshot verify lists.",
)
@bump_revision_option
@click.option("--dry-run", is_flag=True, help="Check everything without writing.")
@output_option
def restore(
    *,
    source: str,
    moment: datetime | None,
    data_dir: Path,
    node_id: str,
    cluster: str,
    group: str | None,
    bump_revision: int | None,
    dry_run: bool,
    output: str,
) -> None:
    """Create a new cluster from a backup.

    BACKUP is a file, or the URL or directory of a continuous backup.

    Run it once for each member in --cluster, with the same BACKUP and time. Only --id and --data-dir may
    differ. Then start all members with raftkv serve and the same --cluster.

    Each group of a sharded store is restored to a cluster of its own. It serves after raftkv shards confirm.
    """
    require_unix("raftkv restore")
    from raftkv.backup import files  # noqa: PLC0415 - slow
    from raftkv.backup import parts as backup_parts  # noqa: PLC0415 - slow
    from raftkv.storage.bootstrap import check_empty  # noqa: PLC0415
    from raftkv.storage.disk import OsFiles  # noqa: PLC0415

    with start_errors_reported():
        config = files.bootstrap_config(node_id, data_dir, cluster)
        if data_dir.is_dir():
            check_empty(OsFiles(), data_dir)
    with start_errors_reported(), opened_backup(source, moment, output) as opened:
        part = backup_parts.part_of(opened.path, opened.file, group)
        checked = backup_parts.check_part(part, output)
        if group not in (None, checked.group):
            has = f"contains only group {checked.group}" if checked.group else "is not of a sharded store"
            raise Failure(f"{source} has no group {group}: it {has}")
        found = checked.describe()
        revision = files.first_revision(found["revision"], bump_revision)
        by_clock = bump_revision is None
        checksum = None
        if not dry_run:
            checksum = files.prepare_from_backup(
                config, part, checked.summary, output, revision=revision, by_clock=by_clock
            )
    shown = {
        "node": node_id,
        "group": checked.group,
        "data_dir": str(data_dir),
        "checksum": checksum,
        "revision": revision,
        "dry_run": dry_run,
        "backup": {**opened.describe(source), **found},
    }
    starts, continues = ("would start", "continue") if dry_run else ("starts", "continues")
    where = "at a new revision derived from the clock" if by_clock else f"after revision {revision}"
    text = (
        f"{node_id} {starts} with {counted(found['keys'], 'key')}, and {continues} {where} "
        f"(the backup ends at revision {found['revision']})"
    )
    if opened.moment is not None and moment is None:
        text += f"\nThis is the end of the backup. It has all writes before {opened.moment}"
    elif opened.moment is not None:
        text += f"\nThis is the state at {opened.moment}. Give exactly this time to the other members"
    if checksum is not None:
        text += f"\nchecksum {checksum}: it must be the same on all members"
    if checked.group is not None:
        text += "\n" + NEXT_STEPS.format(group=checked.group)
    show(shown, output, text)


@click.group()
def snapshot() -> None:
    """Take snapshots, and check snapshots and backups."""


@snapshot.command()
@with_client("1m", "How long to wait. Then the node continues, and the exit code is 3.", writes=True)
def take(client: Client, output: str) -> None:
    """Let the first endpoint write a snapshot to its disk now."""
    with client.with_endpoints(client.endpoints[0]) as first:
        done = first.take_snapshot()
    show(done.document, output, f"up to entry {done.index} of term {done.term}, {done.size_bytes:,} bytes")


@snapshot.command()
@source_options
@click.option(
    "--restore",
    "restores",
    is_flag=True,
    help="Also restore it to a temporary cluster of three nodes on this machine, and compare all keys.",
)
@output_option
def verify(source: str, moment: datetime | None, restores: bool, output: str) -> None:
    """Check a backup or a snapshot, and show what it contains.

    BACKUP is a file, or the URL or directory of a continuous backup, of which one moment is checked.

    Exits with 1 if it is damaged or incomplete. The backup of a sharded store must have all groups and all
    shards.
    """
    from raftkv.backup import parts as backup_parts  # noqa: PLC0415 - slow

    if restores:
        require_unix("--restore")
    with reported(()), start_errors_reported(), opened_backup(source, moment, output) as backup:
        file, opened = backup.path, backup.file
        parts = list(backup_parts.parts_of(file, opened))
        checked = [backup_parts.check_part(part, output) for part in parts]
        found = backup.describe(source)
        if parts[0].group:
            try:
                found |= backup_parts.describe_store(checked)
            except backup_parts.Incomplete as error:
                raise Failure(f"{source} is incomplete: {error}. Take another backup") from error
            found |= {"bytes": opened.seek(0, os.SEEK_END), "sha256": backup_parts.file_digest(file, opened)}
            described = found["groups"]
            text = f"""\
{counted(found["keys"], "key")} in {counted(len(parts), "group")}, with all shards
{backup_parts.group_lines(found)}
{found["bytes"]:,} bytes, SHA-256 {found["sha256"]}"""
        else:
            found |= checked[0].describe()
            described = [found]
            text = _snapshot_lines(found)
        if backup.moment is not None:
            text += f"\nwith all writes before {backup.moment}"
        text += "\n" + click.style("intact", fg="green")
        if restores:
            from raftkv.backup.trial_restore import restore_to_temporary_cluster  # noqa: PLC0415

            for part, (summary, _), description in zip(parts, checked, described, strict=True):
                restored = description["restored"] = restore_to_temporary_cluster(part, summary, output)
                text += (
                    f"\n{part.group}{part.group and ' '}restored to {restored['nodes']} nodes: each has the "
                    f"same {counted(restored['compared_keys'], 'key')} (including users and roles; keys with "
                    "a lease aren't compared)"
                )
    show(found, output, text)


@snapshot.command()
@source_options
@click.argument("file", type=click.Path(path_type=Path))
@output_option
def extract(source: str, moment: datetime | None, file: Path, output: str) -> None:
    """Save one moment of a continuous backup to FILE.

    BACKUP is its URL or directory. FILE must not exist. It is like those of raftkv backup.
    """
    from raftkv.backup.download import destination  # noqa: PLC0415 - slow

    if Path(source).is_file():
        raise click.UsageError(f"{source} is a file, not a continuous backup")
    if file.exists():
        raise Failure(f"{file} already exists: choose another name")
    with start_errors_reported(), opened_backup(source, moment, output) as backup, destination(file) as sink:
        backup.file.seek(0)
        shutil.copyfileobj(backup.file, sink)
    shown = {"file": str(file), "moment": backup.moment, "bytes": sink.size_bytes}
    show(shown, output, f"{file}: all writes before {backup.moment}, {sink.size_bytes:,} bytes")


def _snapshot_lines(found: dict[str, Any]) -> str:
    text = f"""\
{counted(found["keys"], "key")} at revision {found["revision"]}
up to entry {found["index"]} of term {found["term"]}
from node {found["node"]} of cluster {found["cluster_id"]}
{found["bytes"]:,} bytes, format {found["format"]}, SHA-256 {found["sha256"]}"""
    if found["group"] is not None:
        text += (
            f"\nThis is only group {found['group']} of a sharded store, with "
            f"{counted(found['shards'], 'shard')}. raftkv backup saves all groups"
        )
    return text
