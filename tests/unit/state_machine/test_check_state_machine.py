"""Tests for ``raftkv.testing.check_state_machine``."""

import json
import pickle
import sys
import threading
from typing import Any
from uuid import uuid4

import pytest

from raftkv.state_machine.engine.custom_machine import CustomMachineError
from raftkv.testing import check_state_machine
from tools.harness.word_list import WordListMachine

COMMANDS = [b"one", b"two", b"one"]


class RandomState(WordListMachine):
    def apply(self, time_ms: int, command: bytes) -> int:
        return super().apply(time_ms, uuid4().hex.encode())


class RandomResult(WordListMachine):
    def apply(self, time_ms: int, command: bytes) -> Any:
        return uuid4().hex


class MergingRestore(WordListMachine):
    def restore(self, data: bytes) -> None:
        self.words += data.decode().split()


class ForgottenSlot(WordListMachine):
    __slots__ = ("last",)

    def apply(self, time_ms: int, command: bytes) -> int:
        self.last = command
        return 0


class WithLock(WordListMachine):
    def __init__(self) -> None:
        super().__init__()
        self.lock = threading.Lock()


class Pickled:
    def __init__(self) -> None:
        self.rows: list[Any] = []

    def apply(self, time_ms: int, command: bytes) -> None:
        self.rows.append({"name": command.decode(), "times": {time_ms: True}})

    def snapshot(self) -> bytes:
        return pickle.dumps(self.rows)

    def restore(self, data: bytes) -> None:
        self.rows = pickle.loads(data)


class IntegerKeysInJson(Pickled):
    def snapshot(self) -> bytes:
        return json.dumps(self.rows).encode()

    def restore(self, data: bytes) -> None:
        self.rows = json.loads(data)


@pytest.mark.parametrize("factory", [WordListMachine, WithLock, Pickled])
def test_deterministic_machine_with_complete_snapshot_passes_check(factory: Any) -> None:
    check_state_machine(factory, COMMANDS, ignore=["times_ms"])


def test_field_missing_from_snapshot_is_reported_even_if_results_match() -> None:
    with pytest.raises(AssertionError, match=r"command 1 .*'times_ms' is \[\] instead of \[1000\]"):
        check_state_machine(WordListMachine, COMMANDS)


@pytest.mark.parametrize(
    ("factory", "message"),
    [
        (RandomState, "command 1 .*isn't deterministic: the snapshot"),
        (RandomResult, "command 1 .*isn't deterministic: the result"),
        (MergingRestore, "command 2 .*doesn't replace all earlier state"),
        (ForgottenSlot, "round trip .*attribute 'last'"),
        (IntegerKeysInJson, "round trip .*attribute 'rows'"),
    ],
)
def test_check_reports_nondeterminism_and_faulty_snapshot_restore(factory: Any, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        check_state_machine(factory, COMMANDS, ignore=["times_ms"])


@pytest.mark.parametrize("method", ["apply", "snapshot", "restore"])
def test_sys_exit_in_state_machine_method_raises_custom_machine_error(method: str) -> None:
    exiting = type("Exiting", (WordListMachine,), {method: lambda *args: sys.exit(0)})
    with pytest.raises(CustomMachineError, match=rf"{method}\(\) failed with SystemExit"):
        check_state_machine(exiting, [b"one"])


@pytest.mark.parametrize("commands", [["one"], b"one"])
def test_commands_other_than_list_of_bytes_raise_type_error(commands: Any) -> None:
    with pytest.raises(TypeError, match="must be a list of bytes"):
        check_state_machine(WordListMachine, commands)


def test_state_machine_check_fails_if_all_commands_are_rejected() -> None:
    class Numbers(WordListMachine):
        def apply(self, time_ms: int, command: bytes) -> int:
            return int(command)

    with pytest.raises(AssertionError, match=r"rejected all commands.*invalid literal"):
        check_state_machine(Numbers, [b"one"])
