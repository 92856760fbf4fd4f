"""``raftkv user``, ``role`` and ``token``: who may use the cluster, and for what.

Secrets are neither arguments nor options, because every user of a machine can read those.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from typing import IO, Any

import click

from raftkv.cli.cluster import Cluster
from raftkv.cli.options import Command, cluster_options, duration_text
from raftkv.cli.output import (
    Failure,
    printable,
    show,
    show_rows,
)
from raftkv.client.encoding import field, name_path, read_field
from raftkv.client.requests import Request, json_request

_ACTIONS = ("read", "write", "watch")


# -- users ---------------------------------------------------------------------------------------------------


def _limit_option(name: str, what: str) -> Callable[[Command], Command]:
    return click.option(
        f"--max-{name}", name.replace("-", "_"), type=click.IntRange(min=0), metavar="N", help=what
    )


@click.group()
def user() -> None:
    """Manage users: who may use the cluster."""


@user.command("list")
@cluster_options
def list_users(cluster: Cluster, output: str) -> None:
    """List the users and their roles."""
    found = cluster.get("/v1/users")["users"]
    rows = [
        (each["name"], ", ".join(each["roles"]), "yes" if each["has_password"] else "no", _limits_text(each))
        for each in found
    ]
    show_rows(found, output, ("user", "roles", "password", "limits"), rows, empty="no users")


def _limits_text(user: Mapping[str, Any]) -> str:
    """Such as ``requests_per_s=1000 watches=10``; "" without limits."""
    return " ".join(f"{name}={value}" for name, value in user["limits"].items() if value)


@user.command("set")
@click.argument("name")
@click.option(
    "--role", "roles", multiple=True, metavar="ROLE", help="All roles of the user. Default: as before."
)
@click.option("--password", "asks", is_flag=True, help="Ask for a password at the terminal.")
@click.option(
    "--password-file", type=click.File(), metavar="FILE", help="Read a password from FILE (- for stdin)."
)
@_limit_option("requests-per-s", "Requests per second to each node. 0: unlimited.")
@_limit_option("connections", "Connections to each node. 0: unlimited.")
@_limit_option("watches", "Watches on each node. 0: unlimited.")
@cluster_options
def set_user(
    name: str,
    *,
    roles: Sequence[str],
    asks: bool,
    password_file: IO[str] | None,
    cluster: Cluster,
    output: str,
    **limits: int | None,
) -> None:
    """Create or change user NAME.

    A user needs no password: programs use tokens (raftkv token create).
    """
    body: dict[str, Any] = {"roles": list(roles)} if roles else {}
    if password_file is not None:
        body["password"] = password_file.read().rstrip("\r\n")
    elif asks:
        body["password"] = click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
    if changed := {limit: value for limit, value in limits.items() if value is not None}:
        body["limits"] = changed
    done = _change(cluster, json_request("PUT", name_path("/v1/users", name), body))
    limited = f"; limits: {text}" if (text := _limits_text(done)) else ""
    show(done, output, f"{name} has {_listed(done['roles'], 'the roles')}{limited}")


@user.command("delete")
@click.argument("name")
@cluster_options
def delete_user(name: str, cluster: Cluster, output: str) -> None:
    """Delete user NAME and its tokens."""
    _delete(cluster, output, name_path("/v1/users", name), f"user {name}")


@user.command("credentials")
@click.argument("rule", type=click.Choice(["required", "optional"]))
@cluster_options
def set_rule(rule: str, cluster: Cluster, output: str) -> None:
    """Require credentials of all clients, or no longer.

    Nodes that are started with --root-token-file always require them.
    """
    done = _change(cluster, json_request("PUT", "/v1/credentials", {"required": rule == "required"}))
    text = f"credentials are {rule}"
    if done["required"] and rule == "optional":
        text += ", but not at nodes with --root-token-file, such as the one that answered"
    show(done, output, text)


# -- roles ---------------------------------------------------------------------------------------------------


@click.group()
def role() -> None:
    """Manage roles: what their users may do."""


@role.command("list")
@cluster_options
def list_roles(cluster: Cluster, output: str) -> None:
    """List the roles and their permissions."""
    found = cluster.get("/v1/roles")["roles"]
    rows = [(each["name"], " ".join(map(_permission_text, each["permissions"]))) for each in found]
    show_rows(found, output, ("role", "permissions"), rows, empty="no roles")


@role.command("set")
@click.argument("name")
@click.argument("permissions", nargs=-1, metavar="[PERMISSION]...")
@cluster_options
def set_role(name: str, permissions: Sequence[str], cluster: Cluster, output: str) -> None:
    """Create role NAME, or replace its permissions.

    \b
    PERMISSION is one of:
      admin                    everything
      read,write,watch:app/*   the keys that begin with app/
      read:config              the key config
      read:a..d                the keys from a to before d

    Locks, elections and services called NAME need the permissions for the key NAME. Without any permission,
    users with this role can see the state of the cluster, but no keys: this is enough for monitoring.
    """
    body = {"permissions": [_parse_permission(each) for each in permissions]}
    done = _change(cluster, json_request("PUT", name_path("/v1/roles", name), body))
    texts = [_permission_text(each) for each in done["permissions"]]
    show(done, output, f"{name} has {_listed(texts, 'the permissions')}")


@role.command("delete")
@click.argument("name")
@cluster_options
def delete_role(name: str, cluster: Cluster, output: str) -> None:
    """Delete role NAME. Its users lose its permissions."""
    _delete(cluster, output, name_path("/v1/roles", name), f"role {name}")


def _parse_permission(text: str) -> dict[str, Any]:
    if text == "admin":
        return {"actions": ["admin"]}
    actions, _, keys = text.partition(":")
    allowed = actions.split(",")
    if not keys or not set(allowed) <= set(_ACTIONS):
        raise click.BadParameter(f"{text!r} must be admin, or like read,write:KEYS", param_hint="PERMISSION")
    start, between, end = keys.partition("..")
    if keys.endswith("*"):
        chosen = field("prefix", os.fsencode(keys[:-1]))
    elif between:
        chosen = field("start", os.fsencode(start)) | (field("end", os.fsencode(end)) if end else {})
    else:
        chosen = field("key", os.fsencode(keys))
    return {"actions": allowed, **chosen}


def _permission_text(permission: Mapping[str, Any]) -> str:
    """As ``set_role`` takes it."""
    actions = ",".join(each for each in _ACTIONS if each in permission["actions"])
    names = {name.removesuffix("_base64") for name in permission}
    shown = {name: printable(read_field(permission, name)) for name in names - {"actions"}}
    if not shown:
        return "admin"
    if "key" in shown:
        return f"{actions}:{shown['key']}"
    if "prefix" in shown:
        return f"{actions}:{shown['prefix']}*"
    return f"{actions}:{shown['start']}..{shown.get('end', '')}"


# -- tokens --------------------------------------------------------------------------------------------------


@click.group()
def token() -> None:
    """Manage access tokens, with which programs authenticate."""


@token.command("list")
@cluster_options
def list_tokens(cluster: Cluster, output: str) -> None:
    """List the tokens, without their secrets."""
    found = cluster.get("/v1/tokens")["tokens"]
    rows = [(each["id"], each["user"], _date(each["expires_s"]), each["description"]) for each in found]
    show_rows(found, output, ("id", "user", "expires", "description"), rows, empty="no tokens")


@token.command("create")
@click.argument("name", metavar="USER")
@click.option(
    "--ttl", callback=duration_text, metavar="DURATION", help="How long it is valid. Default: until deleted."
)
@click.option("--description", default="", show_default=False, help="What it is for.")
@cluster_options
def create_token(name: str, ttl: str | None, description: str, cluster: Cluster, output: str) -> None:
    """Create a token for USER, and print it. It can't be shown again."""
    body = {"user": name, "description": description} | ({} if ttl is None else {"ttl": ttl})
    made = _change(cluster, json_request("POST", "/v1/tokens", body, repeatable=False))
    show(made, output, made["token"])


@token.command("delete")
@click.argument("token_id", metavar="ID")
@cluster_options
def delete_token(token_id: str, cluster: Cluster, output: str) -> None:
    """Delete the token with this ID: it can't be used any more."""
    _delete(cluster, output, name_path("/v1/tokens", token_id), f"token {token_id}")


def _date(unix_s: int | None) -> str:
    return "never" if unix_s is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(unix_s))


# -- common --------------------------------------------------------------------------------------------------


def _change(cluster: Cluster, request: Request) -> dict[str, Any]:
    """Make a change, and warn about the groups of a sharded store that don't have it yet."""
    done = cluster.call(request)
    if names := done.get("unconfirmed_groups"):
        click.echo(
            f"Warning: the change is stored, but not confirmed by {', '.join(names)}. Until the home cluster "
            "reaches such a group, it accepts the former users, roles and tokens for its own keys.",
            err=True,
        )
    return done


def _delete(cluster: Cluster, output: str, path: str, what: str) -> None:
    done = _change(cluster, Request("DELETE", path))
    if not done["deleted"]:
        raise Failure(f"there is no {what}")
    show(done, output, f"deleted {what}")


def _listed(names: Sequence[str], what: str) -> str:
    return f"{what} {', '.join(names)}" if names else f"no {what.removeprefix('the ')}"
