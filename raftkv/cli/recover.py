"""``raftkv recover``: create a new cluster of one node from the data of a surviving node."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftkv.cli.options import output_option
from raftkv.cli.output import Failure, counted, print_json, start_errors_reported
from raftkv.cli.restore import bump_revision_option, first_revision, prepare
from raftkv.config import Address, Config, parse_cluster
from raftkv.consensus.types import NodeId

if TYPE_CHECKING:
    from raftkv.server.survivor import Survivor
    from raftkv.storage.files import Files
    from raftkv.storage.identity import NodeIdentity

WARNING = """\
This gives up the cluster of {node}. Do it only if a majority of its members is lost permanently.
- Acknowledged writes that aren't in {node}'s log are lost. It ends at entry {index} of term {term}.
  Check all surviving nodes first, and use the one whose log ends last: highest term, then highest index.
- Writes at the end of this log may reappear although they were never acknowledged.
- Never start the other members with their old data again: add them as new members, with empty directories."""


@click.command()
@click.option(
    "--data-dir",
    required=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Data directory of the surviving node, which must be stopped. It isn't changed.",
)
@click.option(
    "--new-data-dir",
    required=True,
    type=click.Path(path_type=Path),
    help="Empty directory for the new cluster's only node.",
)
@click.option("--id", "node_id", required=True, help="Id of the new cluster's only node.")
@click.option("--cluster", required=True, help="Its id and peer address: ID=HOST:PORT.")
@bump_revision_option
@click.option(
    "--force-new-cluster",
    is_flag=True,
    help="Create the cluster. Without this option, only show what the node has.",
)
@output_option
def recover(
    *,
    data_dir: Path,
    new_data_dir: Path,
    node_id: str,
    cluster: str,
    bump_revision: int | None,
    force_new_cluster: bool,
    output: str,
) -> None:
    """Create a new cluster from one node, if the majority is lost.

    Acknowledged writes that this node lacks are lost. Afterwards, start the node with raftkv serve and the
    same --id and --cluster, and add the others as new members: raftkv serve --join, raftkv member add.
    """
    from raftkv.server.survivor import read_survivor  # noqa: PLC0415 - no other command needs these
    from raftkv.storage.datadir import lock_data_dir  # noqa: PLC0415
    from raftkv.storage.os_files import OsFiles  # noqa: PLC0415

    with start_errors_reported():
        members = parse_cluster(cluster)
        if list(members) != [NodeId(node_id)]:
            raise click.UsageError(f"--cluster must name {node_id} alone: add the other members later")
        files = OsFiles()
        locked = lock_data_dir(files, data_dir)
        try:
            survivor = read_survivor(files, data_dir)
            revision = first_revision(survivor.machine.store.revision, bump_revision)
            if not survivor.last.index:
                raise Failure(f"{data_dir}: the log of this node is empty, so there is nothing to recover")
            nowhere = Address("127.0.0.1", 1)  # not used here
            config = Config(NodeId(node_id), new_data_dir, nowhere, nowhere, members)
            cluster_id = _found(files, config, survivor, revision) if force_new_cluster else None
        finally:
            locked.release()
    last = survivor.last
    warning = WARNING.format(node=survivor.owner.node_id, index=last.index, term=last.term)
    if output == "json":
        print_json(
            {
                "survivor": survivor.owner.node_id,
                "lost_cluster_id": survivor.owner.cluster_id,
                "last_index": last.index,
                "last_term": last.term,
                "current_term": survivor.current_term,
                "keys": len(survivor.machine.store),
                "revision": survivor.machine.store.revision,
                "cluster_id": cluster_id,
                "warning": warning,
            }
        )
    else:
        click.secho(warning, fg="yellow", err=True)
        click.echo(f"{survivor.owner.node_id} has {counted(len(survivor.machine.store), 'key')}")
        if cluster_id is not None:
            click.echo(f"{node_id} of the new cluster {cluster_id} starts with this data from {new_data_dir}")
            click.echo(f"It continues after revision {revision}")
    if cluster_id is None:
        raise click.UsageError("Nothing was changed. To create the new cluster, add --force-new-cluster.")


def _found(files: Files, config: Config, survivor: Survivor, revision: int) -> str:
    """Fill the new directory, and create the cluster there, at ``revision``. Returns its id."""
    from raftkv.kv.founding import founding_chunks  # noqa: PLC0415
    from raftkv.server.creation import make_beginning, own_founder  # noqa: PLC0415
    from raftkv.storage.founding import begin_log  # noqa: PLC0415
    from raftkv.storage.identity import random_id  # noqa: PLC0415

    cluster_id = random_id(files)

    def create(identity: NodeIdentity) -> None:
        beginning = make_beginning([own_founder(config, identity)], cluster_id, survivor.cluster_ids)
        begin_log(files, config.data_dir, identity, beginning)

    chunks = founding_chunks(survivor.machine.export(), revision)
    prepare(files, config, last=survivor.last, cluster_ids=survivor.cluster_ids, chunks=chunks, then=create)
    return cluster_id
