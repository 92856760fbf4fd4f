"""The result types of the linearizability checks."""

from dataclasses import dataclass
from enum import StrEnum

from raftkv.verify.history import Operation


class CheckResult(StrEnum):
    """Whether a history is linearizable."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    # The time limit or the memory limit was reached. Treat this as a failure.
    UNDECIDED = "no result within the time limit"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a check, with its explanation. It is truthy only if the check passed.

    ``reason`` is one line, or empty if the check passed. ``culprits`` are the operations that can't be
    explained, and ``order`` is the longest valid order that the search found, if any.
    """

    result: CheckResult
    reason: str = ""
    culprits: tuple[Operation, ...] = ()
    order: tuple[Operation, ...] = ()

    def __bool__(self) -> bool:
        return self.result is CheckResult.LINEARIZABLE


LINEARIZABLE = Verdict(CheckResult.LINEARIZABLE)


class LinearizabilityViolation(Exception):
    """The history isn't linearizable: the ``culprits`` contradict each other."""

    def __init__(self, reason: str, *culprits: Operation) -> None:
        super().__init__(reason)
        self.verdict = Verdict(CheckResult.NOT_LINEARIZABLE, reason, culprits)
