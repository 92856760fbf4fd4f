"""Tests for what a ``put`` in ``transact`` does with a key's expiry and content type."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import product
from typing import Any

import pytest

from raftkv import (
    AsyncClient,
    AsyncJob,
    AsyncTransaction,
    Client,
    Delete,
    DuplicateJob,
    Outcome,
    Put,
    RaftkvError,
    Value,
    exists,
)
from raftkv.client.http.executor import RequestExecutor
from raftkv.errors import ConditionFailed, OutOfBounds, PermissionDenied, TooLarge
from tests.support.api.groups import GroupPair
from tests.support.api.node import RestNode
from tests.support.cli.in_memory import patch_blocking_client
from tests.support.client.account import Account
from tests.support.client.node import REALISTIC_LIMITS
from tests.support.client.stub import CONNECTION_LOST, StubNode, StubResponse
from tests.support.virtual_time import MemoryLoop

TWO_COMMITS = ["commit", "read", "commit"]
BOTH_CHOICES = "nothing was written: 'k' has a TTL or a lease.*keep_ttl=True.*keep_ttl=False"


@pytest.fixture
def sent_by(monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[str]]:
    """A function that returns the kinds of the requests since its last call."""
    kinds = []
    call = RequestExecutor.call

    def record(executor: RequestExecutor, request: Any, *rest: Any) -> Any:
        kinds.append("commit" if request.is_write else "read")
        return call(executor, request, *rest)

    def take() -> list[str]:
        taken, kinds[:] = kinds[:], []
        return taken

    monkeypatch.setattr(RequestExecutor, "call", record)
    return take


async def put(transaction: AsyncTransaction, key: str = "k", value: str = "new", **options: Any) -> None:
    transaction.put(key, value, **options)


async def test_booking_takes_one_read_and_one_commit(client: AsyncClient, sent_by: Any) -> None:
    async def book(transaction: AsyncTransaction, seat: str) -> None:
        transaction.increment("stock", -1, min=0)
        transaction.put(seat, {"name": (await transaction.get("buyer")).text})

    await client.batch([Put("buyer", "Ada"), Put("stock", "2")])
    sent_by()
    for seat in "ab":
        await client.transact(partial(book, seat=seat))
    with pytest.raises(OutOfBounds):
        await client.transact(partial(book, seat="c"))
    assert sent_by() == ["read", "commit"] * 3
    booked = (await client.get_many(["a", "b", "c"])).values()
    assert [(item.content_type, item.lease) for item in booked] == [("application/json", None)] * 2


# Each is a call of the transaction for the key, and its options.
STEPS: dict[str, tuple[str, dict[str, Any]]] = {
    "get": ("get", {}),
    "delete": ("delete", {}),
    "increment": ("increment", {}),
    "increment with ttl": ("increment", {"ttl": 200}),
    "put": ("put", {"value": "5"}),
    "put and keep": ("put", {"value": "6", "keep_ttl": True}),
    "put permanently": ("put", {"value": "7", "keep_ttl": False, "content_type": "text/plain"}),
    "put with ttl": ("put", {"value": "8", "ttl": 300}),
}
OVERRIDING_STEPS = {"delete", "put permanently", "put with ttl"}
# A key's value, content type and TTL.
type State = tuple[str, str | None, float | None] | None


def predict(state: State, names: tuple[str, ...]) -> tuple[State, bool]:
    """Return the state after the steps, and whether a put among them had to guess."""
    was_read = has_guessed = False
    for call, options in map(STEPS.get, names):
        value, content_type, ttl = state or ("0", None, None)
        if call == "get":
            was_read = True
        elif call == "delete":
            state = None
        elif call == "increment":
            state = (str(int(value) + 1), content_type, ttl or options.get("ttl"))
        else:
            has_guessed |= ttl is not None and options.keys() == {"value"}
            content_type = options.get("content_type", content_type if was_read else None)
            state = (options["value"], content_type, ttl if options.get("keep_ttl") else options.get("ttl"))
    return state, has_guessed


@pytest.mark.mostly_slow
@pytest.mark.parametrize("length", [1, 2, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("before", [None, ("1", "text/csv", None), ("1", "text/csv", 100)])
async def test_every_sequence_of_writes_does_what_it_says_or_nothing(
    client: AsyncClient, before: State, length: int
) -> None:
    async def work(names: tuple[str, ...], transaction: AsyncTransaction) -> None:
        for position, (call, options) in enumerate(map(STEPS.get, names)):
            if call == "get":
                item = await transaction.get("k")
                state, _ = predict(before, names[:position])
                assert (item and (item.text, item.content_type)) == (state and state[:2]), names
            else:
                getattr(transaction, call)("k", **options)

    for names in product(STEPS, repeat=length):
        await (client.put("k", "1", content_type=before[1], ttl=before[2]) if before else client.delete("k"))
        expected, has_guessed = predict(before, names)
        try:
            await client.transact(partial(work, names))
        except ValueError:
            assert has_guessed, names
            expected = before
        else:
            # A put that had to guess may only pass if a later write has made it irrelevant.
            overrides = [i for i, name in enumerate(names) if name in OVERRIDING_STEPS]
            start = max(overrides, default=0)
            assert not predict(predict(before, names[:start])[0], names[start:])[1], names
        item = await client.get("k")
        assert (item and (item.text, item.content_type, item.ttl_s)) == expected, names


@pytest.mark.parametrize("expiry", ["ttl", "lease"])
@pytest.mark.parametrize("read", ["nothing", "get", "scan"])
async def test_put_without_a_choice_refuses_a_key_that_expires(
    client: AsyncClient, node: RestNode, expiry: str, read: str
) -> None:
    await client.put("k", "held", **{expiry: 60 if expiry == "ttl" else (await client.grant(60)).lease})
    revision = node.store.revision
    passed_the_put = []

    async def sell(transaction: AsyncTransaction) -> None:
        if read != "nothing":
            await getattr(transaction, read)("k")
        transaction.enqueue("mail", "sold")
        transaction.put("k", "sold")
        passed_the_put.append(True)

    with pytest.raises(ValueError, match=BOTH_CHOICES):
        await client.transact(sell)
    assert (node.store.revision, bool(passed_the_put)) == (revision, read == "nothing")


def test_blocking_client_refuses_to_guess(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    patch_blocking_client(loop, monkeypatch)
    with closing(RestNode(loop, REALISTIC_LIMITS)) as node, Client(node.url, learn=False) as client:
        client.put("k", "held", ttl=60)
        with pytest.raises(ValueError, match=BOTH_CHOICES):
            client.transact(lambda transaction: transaction.put("k", "sold"))
        for keep_ttl, ttl_s in [(True, 60), (False, None)]:
            client.transact(lambda transaction, keep=keep_ttl: transaction.put("k", "sold", keep_ttl=keep))
            assert client.get("k").ttl_s == ttl_s


@pytest.mark.parametrize("options", [{}, {"keep_ttl": True}, {"keep_ttl": False}, {"ttl": 5}])
async def test_put_of_a_new_or_permanent_key_takes_one_request(
    client: AsyncClient, sent_by: Any, options: dict[str, Any]
) -> None:
    await client.put("old", "", content_type="text/csv")
    sent_by()
    for key in ("old", "new"):
        await client.transact(partial(put, key=key, value="x" * 100_000, **options))
    assert sent_by() == ["commit"] * 2


async def test_keep_ttl_without_a_read_keeps_the_expiry_and_repeats_nothing(
    client: AsyncClient, sent_by: Any
) -> None:
    lease = (await client.grant(10)).lease
    await client.batch([Put("ttl", "", "text/csv", ttl=10), Put("leased", "", lease=lease), Put("old", "")])
    await asyncio.sleep(6)
    runs = []

    async def work(transaction: AsyncTransaction) -> None:
        runs.append(transaction.increment("count"))
        for key in ("new", "old", "ttl", "leased"):
            transaction.put(key, [2], keep_ttl=True)

    sent_by()
    await client.transact(work)
    assert (len(runs), sent_by()) == (1, TWO_COMMITS)
    assert {item.key: (item.text, item.content_type) async for item in client.scan()} == {
        "count": ("1", None),
        **dict.fromkeys(("new", "old", "ttl", "leased"), ("[2]", "application/json")),
    }
    await asyncio.sleep(6)
    assert [item.key async for item in client.scan()] == ["count", "new", "old"]


@pytest.mark.parametrize("reads_key", [False, True])
@pytest.mark.parametrize("call", ["put", "touch"])
async def test_key_that_gets_a_ttl_during_the_run_is_refused(
    client: AsyncClient, reads_key: bool, call: str
) -> None:
    await client.put("k", "old")

    async def work(transaction: AsyncTransaction) -> None:
        if reads_key:
            await transaction.get("k")
        transaction.put("k", "new")
        await (client.put("k", "old", ttl=60) if call == "put" else client.touch("k", ttl=60))

    with pytest.raises(ValueError, match=BOTH_CHOICES):
        await client.transact(work)
    assert (await client.get("k")).text == "old"


async def test_unmet_requirement_or_duplicate_job_is_not_committed_again(
    client: AsyncClient, sent_by: Any
) -> None:
    await client.queue("q").put("", id="used")

    async def work(transaction: AsyncTransaction, error: type[Exception]) -> None:
        if error is ConditionFailed:
            transaction.require(exists("missing"))
        else:
            transaction.enqueue("q", "", id="used")
        transaction.put("k", "")

    for error in (ConditionFailed, DuplicateJob):
        sent_by()
        with pytest.raises(error):
            await client.transact(partial(work, error=error))
        assert sent_by() == ["commit", "read"]


@pytest.mark.parametrize("keep_ttl", [None, True])
async def test_put_of_an_outdated_run_is_only_a_conflict(client: AsyncClient, keep_ttl: bool | None) -> None:
    await client.batch([Put("target", "k"), Put("k", "held", ttl=60)])

    async def work(transaction: AsyncTransaction) -> None:
        transaction.put((await transaction.get("target")).text, "new", keep_ttl=keep_ttl)
        if not await client.get("moved"):
            await client.batch([Put("target", "other"), Put("moved", "")])

    await client.transact(work)
    assert [item.text for item in (await client.get_many(["k", "other"])).values()] == ["held", "new"]


def write_after_commits(client: AsyncClient, monkeypatch: pytest.MonkeyPatch, *writes: Any) -> None:
    """Apply one of the writes after each commit of the client."""
    commit, remaining = client.commit, list(writes)

    async def commit_and_write(*arguments: Any, **options: Any) -> Any:
        result = await commit(*arguments, **options)
        if remaining:
            await client.batch([remaining.pop(0)])
        return result

    monkeypatch.setattr(client, "commit", commit_and_write)


@pytest.mark.parametrize("keep_ttl", [None, True])
@pytest.mark.parametrize("change", [Delete("k"), Put("k", "permanent")])
async def test_key_that_stops_expiring_after_the_first_commit_is_put_without_a_new_run(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, keep_ttl: bool | None, change: Any
) -> None:
    await client.put("k", "old", ttl=60)
    runs = []
    write_after_commits(client, monkeypatch, change)
    await client.transact(lambda transaction: runs.append(1) or put(transaction, keep_ttl=keep_ttl))
    item = await client.get("k")
    assert (len(runs), item.text, item.lease) == (1, "new", None)


@pytest.mark.parametrize(
    ("change", "expected_runs", "ttl_s"), [(Put("k", "", ttl=90), 1, 90), (Delete("k"), 2, None)]
)
async def test_second_commit_keeps_the_expiry_that_the_key_has_by_then(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, change: Any, expected_runs: int, ttl_s: int | None
) -> None:
    await client.put("k", "old", ttl=60)
    runs, commits, commit = [], [], client.commit

    async def change_before_second_commit(txn: Any, **options: Any) -> Any:
        commits.append(txn)
        if len(commits) == 2:
            await client.batch([change])
        return await commit(txn, **options)

    monkeypatch.setattr(client, "commit", change_before_second_commit)
    await client.transact(lambda transaction: runs.append(1) or put(transaction, keep_ttl=True))
    item = await client.get("k")
    assert (len(runs), item.text, item.ttl_s) == (expected_runs, "new", ttl_s)


async def test_second_commit_uses_no_attempt_and_adds_each_job_once(client: AsyncClient) -> None:
    queue = client.queue("q", max_attempts=1)
    await client.put("k", "1", ttl=60)
    runs = []

    async def work(transaction: AsyncTransaction, job: AsyncJob | None = None) -> None:
        runs.append(job and job.attempt)
        transaction.require(Value("k") >= 1)
        transaction.put("k", "2", keep_ttl=True)
        transaction.enqueue("done" if job else "q", "", id="own")
        transaction.enqueue("further", "")
        if job:
            transaction.ack(job)

    async def handle(job: AsyncJob) -> None:
        await client.transact(lambda transaction: work(transaction, job))

    await client.transact(work)
    await queue.work(handle, until_empty=True)
    counts = [len([job async for job in client.queue(name).jobs()]) for name in ("q", "done", "further")]
    assert (runs, counts, (await client.get("k")).ttl_s) == ([None, 1], [0, 1, 2], 60)


@pytest.mark.parametrize("is_new", [False, True])
async def test_condition_on_the_expiry_counts_towards_the_limit(client: AsyncClient, is_new: bool) -> None:
    async def put_keys(transaction: AsyncTransaction, count: int) -> None:
        for number in range(count):
            transaction.put(f"k/{number}", "", keep_ttl=True)

    if not is_new:
        await client.put("k/0", "", ttl=60)
    with pytest.raises(TooLarge):
        await client.transact(partial(put_keys, count=251))
    await client.transact(partial(put_keys, count=250))
    assert (await client.page(prefix="k/", limit=0, count=True)).count == 250


async def test_only_a_put_that_depends_on_the_expiry_needs_read_permission(account: Account) -> None:
    await account.admin.batch([Put("expiring", "secret", ttl=60), Put("old", "secret")])
    await account.allow(["write"])

    async def delete_and_put(transaction: AsyncTransaction) -> None:
        transaction.delete("deleted")
        transaction.put("deleted", "new")

    async with account.client() as client:
        for key, keep_ttl in product(("expiring", "old", "new"), (None, True)):
            with pytest.raises(PermissionDenied):
                await client.transact(partial(put, key=key, keep_ttl=keep_ttl))
        assert [item.text async for item in account.admin.scan()] == ["secret"] * 2
        await client.transact(partial(put, key="expiring", keep_ttl=False))
        await client.transact(partial(put, key="old", ttl=60))
        await client.transact(partial(put, key="leased", lease=(await client.grant(60)).lease))
        await client.transact(delete_and_put)
    assert {item.key: (item.text, bool(item.lease)) async for item in account.admin.scan()} == {
        "deleted": ("new", False),
        "expiring": ("new", False),
        "leased": ("new", True),
        "old": ("new", True),
    }


async def test_commit_with_an_unknown_outcome_is_not_followed_by_another(sent_by: Any) -> None:
    async with (
        StubNode([CONNECTION_LOST]) as node,
        AsyncClient(node.url, idempotent=False, websocket=False) as client,
    ):
        with pytest.raises(RaftkvError) as raised:
            await client.transact(put)
    assert (sent_by(), raised.value.outcome) == (["commit"], Outcome.UNKNOWN)


@pytest.mark.parametrize(("succeeded", "expected"), [(True, ["commit"]), (False, TWO_COMMITS)])
async def test_commit_whose_results_were_lost(sent_by: Any, succeeded: bool, expected: list[str]) -> None:
    responses = [
        CONNECTION_LOST,
        StubResponse({"revision": 1, "succeeded": succeeded, "results": None}),
        StubResponse({"revision": 1, "results": [{"txn": {"succeeded": False, "results": []}}]}),
        StubResponse({"revision": 2, "succeeded": True, "results": []}),
    ]
    async with StubNode(responses) as node, AsyncClient(node.url, websocket=False) as client:
        await client.transact(partial(put, keep_ttl=True))
    assert sent_by() == expected


@pytest.mark.slow
def test_put_reaches_the_group_of_a_moved_shard(loop: MemoryLoop) -> None:
    async def check() -> None:
        async with AsyncClient(groups.home.url, learn=False) as client:
            await client.transact(partial(put, value="first", ttl=60))
            with pytest.raises(ValueError, match=BOTH_CHOICES):
                await client.transact(put)
            await client.transact(partial(put, value="second", keep_ttl=True))
            item = await client.get("k")
            assert (item.text, item.ttl_s, item.version) == ("second", 60, 2)

    with closing(GroupPair(loop)) as groups:
        groups.move("g2")
        loop.run(check())
