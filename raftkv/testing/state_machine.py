"""A determinism and snapshot check for custom state machines: user code that raftkv replicates."""

from collections.abc import Callable, Collection, Iterable
from typing import Any

from raftkv.state_machine.commands.results import MalformedResult
from raftkv.state_machine.engine.custom_machine import (
    CustomStateMachine,
    apply_custom_command,
    restore_custom_machine,
    snapshot_custom_machine,
)


def check_state_machine(
    factory: Callable[[], CustomStateMachine], commands: Iterable[bytes], *, ignore: Collection[str] = ()
) -> None:
    """Check that a custom state machine is deterministic, and that its snapshots are complete.

    Applies the commands to fresh instances, with and without a snapshot round trip between commands. Compares
    results, snapshots, and the attributes that support ``==``. All instances run in this process, so a
    dependency on ``hash()``, set order or the date can go unnoticed.

    Args:
        factory: Returns a new, empty state machine. Usually your class.
        commands: The commands, in order. Their ``time_ms`` is 1000, 2000, and so on.
        ignore: Names of attributes that aren't replicated state, such as caches.

    Raises:
        AssertionError: The instances differ. The message names the command and the first difference.
            Also raised if ``apply`` rejects all commands, because that checks nothing.
        TypeError: A command isn't bytes.
        Exception: A method failed in a way that would stop a node. The original error is the ``__cause__``.
    """
    # ``original`` and ``twin`` apply the same commands, so they may only differ through nondeterminism.
    original = factory()
    twin = factory()
    # This instance applies the commands too, but is rebuilt from its own snapshot after each one.
    restored = factory()
    restore_custom_machine(restored, snapshot_custom_machine(original))

    # Like a lagging follower, this instance restores snapshots over its earlier state.
    follower = factory()

    results = []
    for number, command in enumerate(commands, start=1):
        if not isinstance(command, bytes):
            raise TypeError(f"commands must be a list of bytes, but command {number} is {command!r:.200}")
        label = f"command {number} ({command!r:.200})"
        nondeterminism_message = (
            f"{label}: two fresh instances differ, so the state machine isn't deterministic"
        )
        round_trip_message = f"{label}: a round trip through snapshot() and restore() changes the state"
        leftover_state_message = f"{label}: restore() doesn't replace all earlier state"

        time_ms = 1000 * number
        result = apply_custom_command(original, time_ms, command)
        results.append(result)
        _assert_equal(
            nondeterminism_message, "the result", result, apply_custom_command(twin, time_ms, command)
        )
        snapshot = snapshot_custom_machine(original)
        _assert_equal(nondeterminism_message, "the snapshot", snapshot, snapshot_custom_machine(twin))
        _assert_equal(
            round_trip_message, "the result", result, apply_custom_command(restored, time_ms, command)
        )

        restored_snapshot = snapshot_custom_machine(restored)
        restored = factory()
        restore_custom_machine(restored, restored_snapshot)
        restore_custom_machine(follower, restored_snapshot)

        # Attributes that differ even between identical runs, such as locks, can't be compared.
        attributes = {name: value for name, value in _get_attributes(original).items() if name not in ignore}
        comparable_names = [
            name for name in attributes if _safe_equals(attributes[name], getattr(twin, name, None))
        ]
        for problem, instance in ((round_trip_message, restored), (leftover_state_message, follower)):
            for name in comparable_names:
                _assert_equal(
                    problem, f"attribute {name!r}", attributes[name], getattr(instance, name, "<unset>")
                )

            # Compare snapshots only if the attributes don't cover the whole state, because a format such as
            # pickle can encode equal states differently.
            if not attributes or len(comparable_names) < len(attributes):
                _assert_equal(problem, "the snapshot", snapshot, snapshot_custom_machine(instance))

    # A ``MalformedResult`` means that ``apply`` raised ``ValueError``. A typo in the commands can cause this,
    # because ``JSONDecodeError`` is a ``ValueError``.
    if results and all(isinstance(result, MalformedResult) for result in results):
        raise AssertionError(f"apply() rejected all commands, so nothing was checked: {results[0]}")


def _get_attributes(instance: object) -> dict[str, Any]:
    """Return the instance's attributes, including those in ``__slots__``."""
    state: Any = object.__getstate__(instance)
    if isinstance(state, tuple):
        attributes, slots = state
        return {**(attributes or {}), **slots}
    return state or {}


def _safe_equals(left: object, right: object) -> bool:
    try:
        return bool(left == right)
    except TypeError, ValueError:
        # Arrays compare element by element, and the result has no truth value.
        return False


def _assert_equal(problem: str, subject: str, expected: object, actual: object) -> None:
    if not _safe_equals(expected, actual):
        raise AssertionError(f"{problem}: {subject} is {actual!r:.1000} instead of {expected!r:.1000}")
