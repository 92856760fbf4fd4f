"""A helper that runs CLI command lines against a store with history."""

import shlex

from click.testing import CliRunner, Result

from raftkv import Client
from raftkv.cli import main
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.history import HistoryStore


class CliShell:
    """A command runner that authenticates with ``token``, which is initially the root token."""

    def __init__(self, store: HistoryStore) -> None:
        self.store = store
        self.url = store.nodes[-1].url
        self.token = ROOT_TOKEN

    def run(self, line: str, stdin: str | bytes | None = None, code: int = 0) -> Result:
        environment = {"RAFTKV_ENDPOINTS": self.url, "RAFTKV_TOKEN": self.token}
        result = CliRunner().invoke(main, shlex.split(line), env=environment, input=stdin)
        assert result.exit_code == code, result.output
        return result

    def lines(self, line: str) -> list[list[str]]:
        return [output_line.split() for output_line in self.run(line).stdout.splitlines()]

    def client(self) -> Client:
        return Client(self.url, token=ROOT_TOKEN, learn=False)


def extract_suggested_command(result: Result) -> str:
    """Return the command that the output suggests, without the leading ``raftkv``."""
    return next(line for line in result.output.splitlines() if line.startswith("  raftkv "))[9:]
