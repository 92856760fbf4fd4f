"""``raftkv members``, ``member`` and ``transfer``: list and change the members, and transfer leadership."""

from __future__ import annotations

import time
from typing import Any

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.options import cluster_options
from raftkv.cli.output import Failure, print_json, print_rows, reported, show, status_advice
from raftkv.client.encoding import name_path
from raftkv.client.requests import Request, flag, json_request, query_of
from raftkv.errors import BadRequest

PATH = "/v1/cluster/members"
CONTACT_S = 2.0  # how long the other members may take to connect to a new one
COLUMNS = ("id", "address", "role", "log index", "lag", "healthy", "note")

force_option = click.option("--force", is_flag=True, help="Proceed even if too few working voters remain.")


@click.command()
@cluster_options
def members(cluster: Cluster, output: str) -> None:
    """List the members of the cluster.

    LOG INDEX is the last log entry that the member has acknowledged, and LAG the number of committed entries
    that it lacks.
    """
    found = cluster.get(PATH)
    _show(found, output, "")
    if not found.get("leader"):
        advice = status_advice(cluster.endpoints)
        click.echo(f"No leader is known, so this list may be out of date. {advice}", err=True)


@click.group()
def member() -> None:
    """Add, remove, replace and move members."""


@member.command()
@click.argument("node")
@click.argument("address", metavar="HOST:PORT")
@click.option("--learner", is_flag=True, help="Don't let it vote until raftkv member promote.")
@force_option
@cluster_options
def add(node: str, address: str, learner: bool, force: bool, **rest: Any) -> None:
    """Add NODE, with its peer address HOST:PORT.

    Start the node with raftkv serve --join, before or after this command. It votes as soon as it has caught
    up.
    """
    body = {"id": node, "address": address, "promote": not learner, "force": force}
    what = f"{node} is a member; it {'has no vote' if learner else 'votes once it has caught up'}"
    _change(json_request("POST", PATH, body), what, added=node, **rest)


@member.command()
@click.argument("node")
@force_option
@cluster_options
def promote(node: str, force: bool, **rest: Any) -> None:
    """Promote the learner NODE to a voter. It must have caught up, unless you use --force."""
    request = Request("POST", name_path(PATH, node, "promote"), query_of(force=flag(force)))
    _change(request, f"{node} is a voter", **rest)


@member.command()
@click.argument("node")
@force_option
@cluster_options
def remove(node: str, force: bool, cluster: Cluster, output: str) -> None:
    """Remove NODE. Its process exits."""
    _require_member(cluster, node)  # NB: nodes accept the removal of any other, so that a retry succeeds
    request = Request("DELETE", name_path(PATH, node), query_of(force=flag(force)))
    _change(request, f"{node} is no longer a member", cluster, output)


@member.command()
@click.argument("node")
@click.argument("new")
@click.argument("address", metavar="HOST:PORT")
@force_option
@cluster_options
def replace(node: str, new: str, address: str, force: bool, **rest: Any) -> None:
    """Replace NODE with NEW, with its peer address HOST:PORT.

    NODE may be dead. It is removed when NEW has caught up. Start NEW with raftkv serve --join.
    """
    body = {"id": new, "address": address, "promote": True, "replaces": node, "force": force}
    what = f"{new} is a member; once it has caught up it votes in the place of {node}"
    _change(json_request("POST", PATH, body), what, added=new, **rest)


@member.command()
@click.argument("node")
@click.argument("address", metavar="HOST:PORT")
@cluster_options
def move(node: str, address: str, **rest: Any) -> None:
    """Change the peer address of NODE to HOST:PORT."""
    request = json_request("PUT", name_path(PATH, node), {"address": address})
    _change(request, f"the address of {node} is {address}", **rest)


@click.command()
@click.argument("node", required=False)
@cluster_options
def transfer(node: str | None, cluster: Cluster, output: str) -> None:
    """Transfer leadership to NODE, by default to the best follower.

    Requests wait during the transfer, and don't fail.
    """
    request = json_request(
        "POST", "/v1/cluster/leader", {} if node is None else {"id": node}, repeatable=False
    )
    with reported(cluster.endpoints, "It may still happen: see raftkv status"):
        try:
            done = cluster.call(request)
        except BadRequest:
            if node is not None:
                _require_member(cluster, node)  # that isn't a usage error
            raise
    show(done, output, f"{done.get('leader')} is the leader (term {done.get('term')})")


def _require_member(cluster: Cluster, node: str) -> None:
    """Raises ``Failure`` if ``node`` isn't a member."""
    members = [row[0] for row in _rows(cluster.get(PATH))]
    if node not in members:
        raise Failure(f"{node} is not a member. The members are {', '.join(members)}")


def _change(request: Request, what: str, cluster: Cluster, output: str, *, added: str = "") -> None:
    """``added``: a new member, which must be accepted by the others."""
    # NB: without an idempotency key: repeating a change that is already made succeeds.
    unknown = "It may still happen: see raftkv members. It is safe to run this again"
    with reported(cluster.endpoints, unknown):
        found = cluster.call(request)
    rejected = _rejection(added, found, cluster) if added else ""
    _show(found, output, "" if rejected else what)
    if rejected:
        raise Failure(
            f"{added} is a member, but the node at its address is rejected: {rejected}. If that node is new, "
            f"run raftkv member remove {added}, and add it again"
        )


def _rejection(node: str, document: dict[str, Any], cluster: Cluster) -> str:
    """Why the others reject the new member; "" if they accept it, or don't reach it within ``CONTACT_S``."""
    deadline = time.monotonic() + CONTACT_S
    while True:
        _rows(document)
        rows = [each for each in document["members"] if each["id"] == node]
        if not rows or rows[0]["healthy"] or rows[0].get("rejected"):
            return str(rows[0].get("rejected", "")) if rows else ""
        if time.monotonic() > deadline:
            return ""
        time.sleep(0.1)
        document = cluster.get(PATH)


def _rows(document: dict[str, Any]) -> list[list[str]]:
    try:
        return [_row(each) for each in document["members"]]
    except (KeyError, TypeError) as error:
        raise Failure("the response does not list the members: is this a raftkv node?") from error


def _show(document: dict[str, Any], output: str, what: str) -> None:
    rows = _rows(document)
    if output == "json":
        print_json(document)
        return
    if what:
        click.echo(what)
    print_rows(COLUMNS, rows, empty="no members")
    if document.get("joint"):
        click.echo("a change of voters is under way")


def _row(each: dict[str, Any]) -> list[str]:
    note = "" if each["healthy"] else "doesn't respond"
    if each["role"] == "learner":
        note = "votes once it has caught up" if each.get("promote") else "has no vote"
        if each.get("replaces"):
            note = f"replaces {each['replaces']} once it has caught up"
        if not each["healthy"]:
            note += "; not reached yet: is it running, and is this its --peer-listen?"
    if each.get("rejected"):
        note = f"rejected: {each['rejected']}"
    numbers = ["" if each[name] is None else str(each[name]) for name in ("match_index", "lag")]
    return [each["id"], each["address"], each["role"], *numbers, "yes" if each["healthy"] else "no", note]
