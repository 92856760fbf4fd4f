"""Tests that the embedding guide's state machine rejects malformed commands, instead of stopping its node."""

from typing import Any

import pytest

from raftkv.state_machine.commands.results import CustomResult, MalformedResult
from raftkv.state_machine.engine.custom_machine import CustomMachineError, apply_custom_command
from raftkv.testing import check_state_machine
from tools.harness.pages import find_code_blocks, read_doc_page

PAGE = "docs/guide/embedding.md"
BAD_AMOUNTS = [b'"5"', b"9.99", b"5.0", b"1e999", b"NaN", b"true", b"null", b"[5]", b"0", b"-5", b"9" * 5000]
BAD_NAMES = [b"5", b"null", b"[]", b'""', b'"\xff"', rb'"\ud800"', b'"%s"' % (b"a" * 101)]
BAD_FIELDS = [
    *(b'"name": "ada", "amount": %s' % amount for amount in [*BAD_AMOUNTS, b"%d" % 2**63, b"%d" % 10**30]),
    *(b'"name": %s, "amount": 5' % name for name in BAD_NAMES),
    b'"name": "ada"',
    b'"amount": 5',
    b'"name": "ada", "amount": 5, "currency": "EUR"',
    b'"name": "ada", "amount": 5, "\xff": 1',
    b'"name": ' + b"[" * 100_000,
]
BAD_COMMANDS = [
    *(b"", b"deposit", b"\xff\xfe", b"null", b"[]", b"{}", b'{"command": 5}', b'{"command": "\xff"}'),
    *(b'{"command": "deposit", %s}' % fields for fields in BAD_FIELDS),
    *(b'{"command": "withdraw", %s}' % fields for fields in BAD_FIELDS),
]


@pytest.fixture
def accounts() -> Any:
    namespace: dict[str, Any] = {"__name__": "accounts"}
    program = find_code_blocks(read_doc_page(PAGE), "python")[0]
    exec(compile(program, PAGE, "exec", dont_inherit=True), namespace)
    return namespace["Accounts"]()


def deposit(amount: int) -> bytes:
    return b'{"command": "deposit", "name": "ada", "amount": %d}' % amount


def test_malformed_commands_are_rejected_and_change_nothing(accounts: Any) -> None:
    accounts.apply(0, deposit(100))
    for command in BAD_COMMANDS:
        assert isinstance(apply_custom_command(accounts, 0, command), MalformedResult), command[:100]
    assert accounts.balances == {"ada": 100}


def test_largest_balance_fits_in_result_and_snapshot_and_cannot_grow(accounts: Any) -> None:
    largest = 2**63 - 1
    assert apply_custom_command(accounts, 0, deposit(largest)) == CustomResult(largest)
    assert isinstance(apply_custom_command(accounts, 0, deposit(1)), MalformedResult)
    check_state_machine(type(accounts), [deposit(largest), deposit(1), deposit(largest)])


def test_command_of_later_release_stops_node_even_if_it_has_other_fields(accounts: Any) -> None:
    with pytest.raises(CustomMachineError, match="doesn't know the command 'transfer'"):
        apply_custom_command(accounts, 0, b'{"command": "transfer", "to": "bob"}')
