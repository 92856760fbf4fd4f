"""Random transactions, and a model that runs them one after the other."""

import asyncio
from random import Random
from typing import Any, NamedTuple

from raftkv import AsyncTransaction

KEYS = [f"{folder}/{name}" for folder in "ab" for name in "01234"]
type Step = tuple[str, str, dict[str, Any]]


def choose_step(rng: Random) -> Step:
    kind = rng.choice(["scan", "scan", "get", "put", "delete", "increment"])
    if kind == "put":
        expiry = rng.choice([{}, {}, {"keep_ttl": True}, {"keep_ttl": False}, {"ttl": 600}])
        return kind, rng.choice(KEYS), {"value": str(rng.randrange(1000)), **expiry}
    if kind != "scan":
        return kind, rng.choice(KEYS), {}
    options = {"limit": rng.choice([None, 1, 2]), "reverse": rng.random() < 0.5}
    return kind, rng.choice(["a/", "b/"]), options | {"after": rng.choice([None, None, rng.choice(KEYS)])}


class Stored(NamedTuple):
    text: str
    expires: bool


def run_serially(steps: list[Step], state: dict[str, Stored]) -> list[Any]:
    """Apply the steps to ``state``, and return what they read. A put without a choice keeps the expiry."""
    seen: list[Any] = []
    for kind, key, options in steps:
        old = state.get(key, Stored("0", expires=False))
        if kind == "scan":
            after, reverse = options["after"], options["reverse"]
            keys = [each for each in sorted(state, reverse=reverse) if each.startswith(key)]
            keys = [each for each in keys if after is None or (each < after if reverse else each > after)]
            seen.append([(each, state[each].text) for each in keys[: options["limit"]]])
        elif kind == "get":
            seen.append(old.text if key in state else None)
        elif kind == "delete":
            state.pop(key, None)
        elif kind == "increment":
            state[key] = old._replace(text=str(int(old.text) + 1))
        else:
            expires = "ttl" in options or (old.expires and options.get("keep_ttl", True))
            state[key] = Stored(options["value"], expires)
    return seen


async def run_steps(
    transaction: AsyncTransaction, steps: list[Step], number: int, seen: list[Any], rng: Random
) -> list[Any]:
    """Run the steps with pauses, and add what they read to ``seen``. A commit creates ``commits/NUMBER``."""
    for kind, key, options in steps:
        if kind == "scan":
            seen.append([(item.key, item.text) for item in await transaction.scan(key, **options)])
        elif kind == "get":
            seen.append((item := await transaction.get(key)) and item.text)
        else:
            getattr(transaction, kind)(key, **options)
            transaction.increment(f"commits/{number}")
        await asyncio.sleep(rng.random() / 20)
    return seen
