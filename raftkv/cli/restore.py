"""``raftkv restore``: create a founding member's data directory from a backup; and ``raftkv snapshot``."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.options import endpoints_option, output_option, timeout_option
from raftkv.cli.output import Failure, counted, reported, show, start_errors_reported
from raftkv.cli.progress import bar
from raftkv.client.requests import Request
from raftkv.config import Address, Config, parse_cluster
from raftkv.consensus.types import NodeId

if TYPE_CHECKING:
    from raftkv.consensus.types import SnapshotMeta
    from raftkv.kv.snapshot import SnapshotChecker
    from raftkv.storage.backup import BackupSummary
    from raftkv.storage.files import Files
    from raftkv.storage.identity import NodeIdentity, StartingData

bump_revision_option = click.option(
    "--bump-revision",
    type=click.IntRange(min=0),
    metavar="N",
    help="Skip this many revisions: more than were lost. Default: continue at the microseconds since 2026.",
)

_BACKUP = click.argument("file", type=click.Path(exists=True, dir_okay=False, readable=True, path_type=Path))


@click.command()
@_BACKUP
@click.option(
    "--data-dir", required=True, type=click.Path(path_type=Path), help="Empty directory for the node's data."
)
@click.option("--id", "node_id", required=True, help="Id of the node, as in --cluster.")
@click.option("--cluster", required=True, help="Members of the new cluster, as for raftkv serve.")
@bump_revision_option
@click.option("--dry-run", is_flag=True, help="Check everything without writing.")
@output_option
def restore(
    *,
    file: Path,
    data_dir: Path,
    node_id: str,
    cluster: str,
    bump_revision: int | None,
    dry_run: bool,
    output: str,
) -> None:
    """Create a new cluster from the backup FILE.

    Run it once for each member in --cluster, with the same FILE. Only --id and --data-dir may differ. Then
    start all members with raftkv serve and the same --cluster.
    """
    from raftkv.storage.founding import check_empty  # noqa: PLC0415 - no other command needs these
    from raftkv.storage.os_files import OsFiles  # noqa: PLC0415

    with start_errors_reported():
        nowhere = Address("127.0.0.1", 1)  # not used here
        config = Config(NodeId(node_id), data_dir, nowhere, nowhere, parse_cluster(cluster))
        if data_dir.is_dir():
            check_empty(OsFiles(), data_dir)
        summary, survey = _checked(file, output)
        revision = first_revision(survey.revision, bump_revision)
        by_clock = bump_revision is None
        checksum = None
        if not dry_run:
            checksum = prepare_from_backup(
                config, file, summary, output, revision=revision, by_clock=by_clock
            )
    shown = {
        "node": node_id,
        "data_dir": str(data_dir),
        "checksum": checksum,
        "revision": revision,
        "dry_run": dry_run,
        "backup": describe(file, summary, survey),
    }
    starts, continues = ("would start", "continue") if dry_run else ("starts", "continues")
    where = "at an unused revision, taken from the clock" if by_clock else f"after revision {revision}"
    text = (
        f"{node_id} {starts} with {counted(survey.keys, 'key')}, and {continues} {where} "
        f"(the backup ends at {survey.revision})"
    )
    if checksum is not None:
        text += f"\nchecksum {checksum}: it must be the same on all members"
    show(shown, output, text)


def first_revision(known: int, bump_revision: int | None) -> int:
    """Of a new cluster with the data of revision ``known``. Raises ``Failure``."""
    from raftkv.kv.founding import unused_revision  # noqa: PLC0415
    from raftkv.kv.row import MAX_REVISION  # noqa: PLC0415

    revision = unused_revision(known, time.time()) if bump_revision is None else known + bump_revision
    if revision > MAX_REVISION:
        raise Failure(f"revision {known} can't be raised by {revision - known}")
    return revision


def prepare_from_backup(
    config: Config, file: Path, summary: BackupSummary, output: str, *, revision: int, by_clock: bool
) -> str:
    """Fill the data directory. Returns the checksum of the data that the node starts with.

    NB: a first ``revision`` that was taken ``by_clock`` differs from member to member, so it isn't part of
    that data. The founders agree on one when they create the cluster.
    """
    from raftkv.kv.founding import founding_chunks  # noqa: PLC0415
    from raftkv.storage.backup import backup_chunks  # noqa: PLC0415
    from raftkv.storage.os_files import OsFiles  # noqa: PLC0415

    files = OsFiles()
    with bar("bytes written", summary.size_bytes, output) as advance:
        chunks = _counted(backup_chunks(files, file, summary.digest), advance)
        return prepare(
            files,
            config,
            last=summary.meta,
            cluster_ids=summary.cluster_ids,
            chunks=founding_chunks(chunks, 0 if by_clock else revision),
            min_revision=revision if by_clock else 0,
        ).checksum


def prepare(
    files: Files,
    config: Config,
    *,
    last: SnapshotMeta,
    cluster_ids: tuple[str, ...],
    chunks: Iterable[bytes],
    min_revision: int = 0,
    then: Callable[[NodeIdentity], None] = lambda identity: None,
) -> StartingData:
    """Fill ``config``'s data directory, which must be empty, with what a founder of a new cluster starts
    from: ``chunks``, which end at ``last``, of a cluster that had ``cluster_ids``. ``then`` is called while
    the directory is still locked. Raises ``StartError``.
    """
    from raftkv.storage.datadir import lock_data_dir  # noqa: PLC0415
    from raftkv.storage.founding import check_empty, write_starting_data  # noqa: PLC0415

    lock = lock_data_dir(files, config.data_dir)
    try:
        check_empty(files, config.data_dir)
        identity = write_starting_data(
            files,
            config.data_dir,
            config.node_id,
            last=last,
            cluster_ids=cluster_ids,
            chunks=chunks,
            min_revision=min_revision,
        )
        then(identity)
    finally:
        lock.release()
    assert identity.starting_data is not None
    return identity.starting_data


def _counted(chunks: Iterator[bytes], advance: Callable[[int], None]) -> Iterator[bytes]:
    for chunk in chunks:
        yield chunk
        advance(len(chunk))


@click.group()
def snapshot() -> None:
    """Take snapshots, and check snapshots and backups."""


@snapshot.command()
@endpoints_option
@timeout_option("1m", "How long to wait. Then the node continues, and the exit code is 3.")
@output_option
def take(endpoints: tuple[str, ...], timeout_s: float, output: str) -> None:
    """Let the first endpoint write a snapshot to its disk now."""
    with reported(endpoints):
        done = Cluster(endpoints[:1], timeout_s).call(Request("POST", "/v1/snapshot"))
    text = f"up to entry {done.get('index')} of term {done.get('term')}, {done.get('bytes'):,} bytes"
    show(done, output, text)


@snapshot.command()
@_BACKUP
@click.option(
    "--restore",
    "restores",
    is_flag=True,
    help="Also restore it to a temporary cluster of three nodes on this machine, and compare all keys.",
)
@output_option
def verify(file: Path, restores: bool, output: str) -> None:
    """Check FILE, a backup or a snapshot, and show what it contains.

    Exits with 1 if the file is damaged or incomplete.
    """
    restored = None
    with reported(()), start_errors_reported():
        summary, survey = _checked(file, output)
        found = describe(file, summary, survey)
        if restores:
            from raftkv.cli.restore_drill import restore_to_temporary_cluster  # noqa: PLC0415

            restored = restore_to_temporary_cluster(file, summary, output)
            found["restored"] = restored
    text = f"""\
{counted(found["keys"], "key")} at revision {found["revision"]}
up to entry {found["index"]} of term {found["term"]}
from node {found["node"]} of cluster {found["cluster_id"]}
{found["bytes"]:,} bytes, format {found["format"]}, SHA-256 {found["sha256"]}
{click.style("intact", fg="green")}"""
    if restored is not None:
        compared = counted(restored["compared_keys"], "key")
        text += f"\nrestored to {restored['nodes']} nodes: each has the same {compared}"
        text += " (including users and roles; keys with a lease aren't compared)"
    show(found, output, text)


def _checked(file: Path, output: str) -> tuple[BackupSummary, SnapshotChecker]:
    from raftkv.kv.snapshot import SnapshotChecker  # noqa: PLC0415
    from raftkv.storage.backup import BadBackup, check_backup, open_backup  # noqa: PLC0415
    from raftkv.storage.os_files import OsFiles  # noqa: PLC0415

    survey = SnapshotChecker()
    with bar("bytes checked", file.stat().st_size, output) as advance:

        def feed(chunk: bytes) -> None:
            survey.feed(chunk)
            advance(len(chunk))

        summary = check_backup(file, open_backup(OsFiles(), file), feed)
        try:
            survey.finish()
        except ValueError as error:
            raise BadBackup(file, summary.size_bytes, str(error)) from error
    return summary, survey


def describe(file: Path, summary: BackupSummary, survey: SnapshotChecker) -> dict[str, Any]:
    """A checked backup or snapshot, as JSON."""
    from raftkv.storage.segment import FORMAT_VERSION  # noqa: PLC0415

    return {
        "file": str(file),
        "format": FORMAT_VERSION,  # others can't be read
        "keys": survey.keys,
        "revision": survey.revision,
        "index": summary.meta.index,
        "term": summary.meta.term,
        "time_ms": summary.meta.time_ms,
        "cluster_id": summary.source.cluster_id,
        "previous_cluster_ids": list(summary.cluster_ids[1:]),
        "node": summary.source.node_id,
        "bytes": summary.size_bytes,
        "sha256": summary.digest,
    }
