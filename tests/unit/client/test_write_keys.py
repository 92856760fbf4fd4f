"""The idempotency keys of clients: writes are applied once, and the keys are forgotten soon."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import ExitStack
from copy import copy
from itertools import count

import pytest

from raftkv import AsyncClient, Outcome, ResultsNotKept, TooManyIdempotencyKeys, Unreachable
from raftkv.client.http import idempotency
from raftkv.client.http.idempotency import IdempotencyKeyGenerator
from raftkv.state_machine.commands.commands import MAX_SEQ_WINDOW
from raftkv.state_machine.idempotency.numbered_keys import MAX_SEQ, SequencedKey, parse_sequenced_key
from tests.support.client.stub import LOST, Answer, Stub, problem

PUT = Answer({"key": "k", "revision": 7, "version": 1, "created": True}, 201)


def parsed(key: str) -> SequencedKey:
    found = parse_sequenced_key(key)
    assert found is not None
    return found


def test_a_key_says_which_writes_are_settled() -> None:
    keys = IdempotencyKeyGenerator(generate_gap=lambda: 100, clock=lambda: 0.0)
    with keys.allocate_key() as first, keys.allocate_key() as second:
        pass
    with keys.allocate_key() as third:
        with keys.allocate_key() as fourth:
            pass
        with keys.allocate_key() as fifth:
            pass
    said = [(parsed(each).seq, parsed(each).low_watermark) for each in (first, second, third, fourth, fifth)]
    assert said == [(1, 1), (2, 1), (103, 103), (104, 103), (105, 103)]
    assert len({parsed(each).client for each in (first, fifth)}) == 1


def test_a_write_that_hangs_holds_up_no_others() -> None:
    keys = IdempotencyKeyGenerator()
    with keys.allocate_key() as hangs:
        for _ in range(MAX_SEQ_WINDOW + 10):
            with keys.allocate_key() as key:
                assert parse_sequenced_key(key) is not None
    assert parsed(key).client != parsed(hangs).client
    with keys.allocate_key() as key:
        assert parsed(key).low_watermark == parsed(key).seq


def test_a_forked_process_is_another_client() -> None:
    keys = IdempotencyKeyGenerator()
    with keys.allocate_key() as parents:
        keys.after_fork()
        with keys.allocate_key() as childs:
            assert parsed(childs).client != parsed(parents).client


def test_copies_of_a_process_keep_the_id_but_use_other_numbers() -> None:
    keys = IdempotencyKeyGenerator(clock=lambda: 0.0)
    with keys.allocate_key() as original:
        pass
    later = []
    for _ in range(10):
        with copy(keys).allocate_key() as key:
            later.append(parsed(key))
    assert {each.client for each in later} == {parsed(original).client}
    assert len({each.seq for each in later}) == 10


def ids_of(keys: IdempotencyKeyGenerator, writes: int) -> set[str]:
    found = set()
    for _ in range(writes):
        with keys.allocate_key() as key:
            found.add(parsed(key).client)
    return found


def test_an_id_lasts_until_its_numbers_are_used_up() -> None:
    assert len(ids_of(IdempotencyKeyGenerator(clock=count().__next__), 20_000)) == 1
    assert (
        len(ids_of(IdempotencyKeyGenerator(generate_gap=lambda: MAX_SEQ // 2 - 1, clock=count().__next__), 6))
        == 2
    )


def test_a_busy_client_keeps_its_id_for_longer() -> None:
    """Once the nodes have forgotten an id, a paused node could apply one of its writes again."""
    assert len(ids_of(IdempotencyKeyGenerator(clock=count(0, 0.001).__next__), 40_000)) == 1


@pytest.mark.parametrize(("pause_s", "ids"), [(299, 1), (300, 3)])
def test_only_a_long_pause_leads_to_a_new_id(pause_s: int, ids: int) -> None:
    assert len(ids_of(IdempotencyKeyGenerator(clock=count(0, pause_s).__next__), 3)) == ids


def test_a_pause_during_a_write_leads_to_a_new_id_once_a_minute() -> None:
    """A copy can't skip numbers then."""
    keys = IdempotencyKeyGenerator(clock=count().__next__)
    with ExitStack() as writes:
        ids = [parsed(writes.enter_context(keys.allocate_key())).client for _ in range(62)]
    assert list(Counter(ids).values()) == [1, 60, 1]


async def test_a_write_that_a_copy_has_overtaken_is_made_under_a_new_id() -> None:
    script = [problem(409, "key_released"), PUT]
    async with Stub(script) as node, AsyncClient(node.url, learn=False) as client:
        assert (await client.put("k", "v")).revision == 7
        assert len({parsed(each.headers["Idempotency-Key"]).client for each in node.requests}) == 2


async def test_a_write_that_may_have_arrived_is_never_made_under_a_new_id() -> None:
    script = [LOST, problem(409, "key_released"), PUT]
    async with Stub(script) as node, AsyncClient(node.url, learn=False) as client:
        with pytest.raises(Unreachable, match="a copy of this process") as failed:
            await client.put("k", "v")
        assert failed.value.outcome == Outcome.UNKNOWN
        await client.put("other", "v")
        lost, again, other = (parsed(each.headers["Idempotency-Key"]) for each in node.requests)
        assert lost == again
        assert other.client != lost.client


async def test_what_was_given_up_is_settled_too() -> None:
    async with Stub([LOST]) as node, AsyncClient(node.url, learn=False) as client:
        with pytest.raises(Exception, match="may have happened"):
            await client.put("k", "v", timeout=1)
        node.script = [PUT]
        await client.put("k", "v")
        last = parsed(node.requests[-1].headers["Idempotency-Key"])
        assert last.seq == last.low_watermark > 1


async def test_a_write_is_not_sent_again_when_its_key_may_be_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert idempotency.MAX_RETRY_S == 300
    monkeypatch.setattr("raftkv.client.http.idempotency.MAX_RETRY_S", 20.0)
    async with Stub([LOST]) as node, AsyncClient(node.url, learn=False) as client:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        with pytest.raises(Exception, match="may have happened"):
            await client.put("k", "v", timeout=1_000)
        assert 20 <= loop.time() - began_s < 30


async def test_no_room_for_a_users_key_is_told_at_once() -> None:
    async with Stub([problem(429, "too_many_idempotency_keys")]) as node, AsyncClient(node.url) as client:
        with pytest.raises(TooManyIdempotencyKeys):
            await client.put("k", "v", idempotency_key="mine")
        assert len(node.requests) == 1


async def test_results_that_were_not_kept() -> None:
    answer = Answer({"revision": 7, "succeeded": True, "results": None, "detail": "done at revision 7"})
    async with Stub([answer]) as node, AsyncClient(node.url) as client:
        with pytest.raises(ResultsNotKept, match="done at revision 7") as caught:
            await client.increment("n")
        assert caught.value.outcome == Outcome.APPLIED
        assert caught.value.extra == {"revision": 7, "succeeded": True}


async def test_a_large_prefix_is_deleted_in_pages() -> None:
    pages = [Answer({"deleted": 3, "more": more, "revision": 7 + more}) for more in (True, True, False)]
    async with Stub([problem(413, "too_costly"), *pages]) as node, AsyncClient(node.url) as client:
        told: list[int] = []
        done = await client.delete_prefix("jobs/", on_page=told.append)
        assert (done.deleted, done.revision, told) == (9, 7, [3, 3, 3])
        assert {request.query["prefix"] for request in node.requests} == {"jobs/"}
        assert [request.query.get("limit") for request in node.requests] == [None, "1000", "1000", "1000"]
        assert len({request.headers["Idempotency-Key"] for request in node.requests}) == 4
