"""The ``txn`` and ``batch`` commands: run several operations in one request, given as REST API JSON."""

import json
import re
from collections.abc import Callable, Mapping
from typing import Any, BinaryIO

import click

from raftkv import BadRequest, Client, ResultsNotKept
from raftkv.cli.options import idempotency_key_option, pass_write_client, replicated_option
from raftkv.cli.output import ExitCode, escape_bytes, print_json, print_message
from raftkv.cli.text_input import MAX_REQUEST_BYTES, explain_syntax_error, read_text
from raftkv.client.encoding import decode_bytes_field
from raftkv.client.results import Result

# A file in UTF-32 is up to four times as large as its request.
MAX_FILE_BYTES = 4 * MAX_REQUEST_BYTES


@click.command()
@click.argument("file", type=click.File("rb"))
@replicated_option
@idempotency_key_option
@pass_write_client
def txn(file: BinaryIO, client: Client, output: str, **options: Any) -> None:
    """Run the transaction in FILE.

    \b
    FILE is JSON ("-": standard input), for example:
      {"if":   [{"key": "k", "value": "old"}],
       "then": [{"put": {"key": "k", "value": "new"}}],
       "else": [{"get": {"key": "k"}}]}

    All operations take effect atomically. Exits with 1 if "else" ran.
    """
    response = _submit_request_from_file(client.commit, file, options)
    if output == "json":
        print_json(response)
    else:
        branch = "then" if response.get("succeeded") else "else"
        click.echo(f"applied '{branch}' (revision {response.get('revision')})")
        _print_results(response)
    if not response.get("succeeded"):
        raise SystemExit(ExitCode.FAILED)


@click.command()
@click.argument("file", type=click.File("rb"))
@replicated_option
@idempotency_key_option
@pass_write_client
def batch(file: BinaryIO, client: Client, output: str, **options: Any) -> None:
    """Run the independent operations in FILE, in order.

    \b
    FILE is JSON ("-": standard input), for example:
      {"ops": [{"put": {"key": "k", "value": "v"}},
               {"delete": {"key": "old"}}]}

    Exits with 1 if an operation failed.
    """
    response = _submit_request_from_file(client.batch, file, options)
    if output == "json":
        print_json(response)
    else:
        _print_results(response)
        click.echo(f"revision {response.get('revision')}")

    # After a retry, the results are missing if they were too large to store. Without them, it is unknown
    # whether an operation failed.
    if response.get("results") is None:
        raise SystemExit(ExitCode.UNKNOWN)
    if any("error" in result for result in response["results"]):
        raise SystemExit(ExitCode.FAILED)


def _print_results(response: Mapping[str, Any], indent: str = "") -> None:
    """Print a line for each operation, and a line for each item that it returned."""
    # ``detail`` is present if the results were not retained, and explains why.
    if "detail" in response:
        print_message(response["detail"], err=True)
    for operation in response.get("results") or ():
        # Each result is an object with one field, named after the operation, such as {"put": {...}}.
        for operation_name, result in operation.items():
            print_message(indent + _format_result(operation_name, result))
            for item in _get_result_items(result):
                key = decode_bytes_field(item, "key")
                value = decode_bytes_field(item, "value")
                click.echo(f"{indent}  {escape_bytes(key)}\t{escape_bytes(value)}")
            if operation_name == "txn":
                _print_results(result, indent + "  ")


def _format_result(operation_name: str, result: Mapping[str, Any]) -> str:
    match operation_name:
        case "put":
            verb = "created" if result.get("created") else "replaced"
            return f"put: {verb} (version {result.get('version')})"
        case "get":
            more = ", and more" if result.get("more") else ""
            return f"get: {len(_get_result_items(result))} found{more}"
        case "delete":
            return f"delete: {result.get('deleted')} deleted"
        case "increment":
            return f"increment: now {result.get('value')}"
        case "touch":
            return f"touch: {len(_get_result_items(result))} touched"
        case "claim":
            return f"claim: {len(_get_result_items(result))} claimed"
        case "txn":
            return f"txn: applied '{'then' if result.get('succeeded') else 'else'}'"
        case _:
            return f"{operation_name}: {result.get('detail', result)}"


def _get_result_items(result: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    if "items" in result:
        return list(result["items"])
    return [result["item"]] if result.get("item") else []


def _submit_request_from_file(
    send_request: Callable[..., Result], file: BinaryIO, options: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Send the request in ``file``, and return the node's response.

    The cluster responds to a retry of an applied request with the stored results of the first attempt. If
    they were too large to store, the ``results`` field is None.
    """
    body = read_text(file, MAX_FILE_BYTES).encode()
    try:
        return send_request(body, **options).document
    except BadRequest as rejection:
        # The node only names the byte, which is hard to find in an editor.
        if error := _find_syntax_error(body, rejection.detail):
            rejection.detail = (
                f"the file isn't JSON (line {error.lineno}, column {error.colno}: {error.msg})"
                f"{explain_syntax_error(error)}"
            )
        raise
    except ResultsNotKept as applied:
        return {**applied.extra, "results": None, "detail": applied.detail}


def _find_syntax_error(body: bytes, node_detail: str) -> json.JSONDecodeError | None:
    """Return Python's syntax error, or else the node's. Python accepts more, such as ``NaN``."""
    try:
        json.loads(body, parse_int=str)
    except json.JSONDecodeError as error:
        return error
    except RecursionError:
        pass
    if match := re.search(r"isn't JSON: JSON is malformed: (.*) \(byte (\d+)\)", node_detail):
        position = len(body[: int(match[2])].decode(errors="backslashreplace"))
        return json.JSONDecodeError(match[1], body.decode(), position)
    return None
