"""Breadth-first search over the states of any system.

The search visits all states that one step reaches, then those that two steps reach, and so on. So the first
bad step that it finds ends a *shortest* counterexample. Many runs lead to the same state, which is expanded
only once. That is why a search of a million states covers far more than a million runs.
"""

from collections.abc import Callable, Hashable, Iterable


class Search[StateT: Hashable, StepT]:
    """Visits every state that can be reached from ``start``.

    Args:
        start: The first state. Equal states must have the same future.
        successors: Returns each step that is possible in a state, with the state that it leads to.
        is_bad: Returns whether a state ends a counterexample.
    """

    def __init__(
        self,
        start: StateT,
        successors: Callable[[StateT], Iterable[tuple[StepT, StateT]]],
        is_bad: Callable[[StateT], bool],
    ) -> None:
        self._successors = successors
        self._is_bad = is_bad

        # Every state seen so far, with the state from which it was first reached.
        self.parents: dict[StateT, StateT | None] = {start: None}

        # All runs of up to this many steps have been checked.
        self.depth = 0

    def run(self, on_progress: Callable[[], None] = lambda: None) -> StateT | None:
        """Return the first bad state, or None if there is none. ``on_progress`` may raise to give up."""
        parents = self.parents
        frontier = list(parents)
        while frontier:
            next_frontier = []
            for state in frontier:
                on_progress()
                for _, successor in self._successors(state):
                    if successor not in parents:
                        parents[successor] = state
                        if self._is_bad(successor):
                            return successor
                        next_frontier.append(successor)
            frontier = next_frontier
            if frontier:
                self.depth += 1
        return None

    def find_run(self, state: StateT) -> list[tuple[StepT, StateT]]:
        """Return a shortest run to ``state``, as its steps and the state after each.

        Steps aren't stored, to save memory, so this tries them again.
        """
        run = []
        while (parent := self.parents[state]) is not None:
            run.append(next((step, after) for step, after in self._successors(parent) if after == state))
            state = parent
        return run[::-1]
