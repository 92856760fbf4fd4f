"""Tests for the model checker's breadth-first search, on a puzzle with jugs of three and five litres."""

from collections.abc import Iterator

from tools.explore.search import Search

Jugs = tuple[int, int]


def pour(jugs: Jugs) -> Iterator[tuple[str, Jugs]]:
    small, large = jugs
    yield "fill small", (3, large)
    yield "fill large", (small, 5)
    yield "empty small", (0, large)
    yield "empty large", (small, 0)
    amount = min(small, 5 - large)
    yield "small to large", (small - amount, large + amount)
    amount = min(large, 3 - small)
    yield "large to small", (small + amount, large - amount)


def test_counterexample_is_a_shortest_run() -> None:
    search = Search((0, 0), pour, is_bad=lambda jugs: jugs[1] == 4)
    bad_state = search.run()
    assert bad_state is not None
    assert search.find_run(bad_state) == [
        ("fill large", (0, 5)),
        ("large to small", (3, 2)),
        ("empty small", (0, 2)),
        ("large to small", (2, 0)),
        ("fill large", (2, 5)),
        ("large to small", (3, 4)),
    ]


def test_complete_search_visits_every_reachable_state() -> None:
    search = Search((0, 0), pour, is_bad=lambda jugs: False)
    assert search.run() is None
    one_is_full_or_empty = {
        (small, large) for small in range(4) for large in range(6) if small in (0, 3) or large in (0, 5)
    }
    assert set(search.parents) == one_is_full_or_empty
    assert search.depth == 7
